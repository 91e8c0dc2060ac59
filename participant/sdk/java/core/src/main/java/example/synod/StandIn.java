package example.synod;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Map;
import java.util.function.Consumer;
import javax.sql.DataSource;

/**
 * The seam through which the test mode replaces the agent, for all clients of the process. Its only implementation is in
 * the artifact {@code synod-testing}, and no setting installs it. Tests use that artifact's {@code TestMode}; an
 * integration needs only the public methods here.
 */
public abstract class StandIn {
    private static volatile StandIn installed;

    /** Replaces a connection to the agent, for one scope or for one request outside any. */
    public interface Session {
        /** Returns the reply to a request of the agent protocol. A branch has the engine {@code local}, and no scripts. */
        Map<String, Object> exchange(Map<String, Object> request);

        /**
         * Returns a connection on which a local transaction has begun. Its {@code commit} only checks the transaction,
         * and its {@code close} has no effect: the request {@code end} completes it.
         *
         * @param original the data source that was registered
         */
        Connection borrow(RegisteredPool pool, DataSource original) throws SQLException;

        /** Rolls back what {@code end} has not completed. */
        void close();
    }

    /** Creates one that is not installed. */
    protected StandIn() {}

    /** Returns the installed one, or null outside the test mode. */
    public static StandIn current() {
        return installed;
    }

    /** Returns whether the test mode is on and this is a mock, which Synod must neither guard nor reject. */
    public static boolean passesThrough(Object object) {
        StandIn standIn = installed;
        return standIn != null && standIn.isMock(object);
    }

    /**
     * If this thread's scope runs in a test's transaction, keeps a framework's callbacks until that transaction ends,
     * and returns true.
     */
    public abstract boolean postpone(Consumer<Scope.Outcome> callbacks);

    /**
     * If this thread's scope runs in a test's transaction, keeps an ORM from flushing for the scope's commit. An integration
     * calls it after the last before-commit callback.
     */
    public abstract void skipFinalFlush();

    /** Returns whether a mocking library has created this object. */
    protected abstract boolean isMock(Object object);

    /** Opens a session. */
    protected abstract Session connect();

    /** Runs before a scope opens, and may set the test's transaction aside. The result runs after the scope's hooks. */
    protected abstract Runnable beforeScope();

    /** Returns whether this thread's connections of the pool are part of a test's transaction. */
    protected abstract boolean isRedirected(RegisteredPool pool);

    /** Returns a connection for work outside a scope. */
    protected abstract Connection getConnection(RegisteredPool pool, DataSource original) throws SQLException;

    /** Records a message in place of the outbox. */
    protected abstract void publish(Connection connection, Event event, Message message) throws SQLException;

    /** Replaces the agent. */
    protected final void install() {
        synchronized (StandIn.class) {
            if (installed != null)
                throw new UsageException("a test mode is on already; use that one, or close it first");
            installed = this;
        }
    }

    /** Restores the agent, unless another one is installed by now. */
    protected final void uninstall() {
        synchronized (StandIn.class) {
            if (installed == this) installed = null;
        }
    }

    /** Returns the message that a client would publish for an event. */
    protected static Message toMessage(Synod synod, Event event) {
        return synod.publisher.toMessage(event);
    }

    /**
     * Runs a client's handler on this thread, and throws its exception, also a checked one.
     *
     * @param field {@code topic} or {@code step}
     * @param database that of a step, or null
     * @param job a reply to {@code next} with {@code messages}, each with its {@code body} as bytes, or with {@code step}
     * @return false if the client has no such handler
     */
    protected final boolean runHandler(
            Synod synod, String field, String name, String database, Map<String, Object> job) {
        var handlers = synod.subscriptionsTo(field, name, database);
        Reply parsed = new Reply(job);
        for (Worker.Subscription subscription : handlers) {
            if (subscription.mode() != Worker.Mode.BATCH && parsed.messages.size() > 1) {
                throw new UsageException("the consumer of '" + name + "' takes one message at a time; use consume");
            }
            Channel channel = new StandInChannel(this);
            try {
                Reply opening = channel.request(subscription.request(), Channel.TIMEOUT_MS);
                subscription.open(synod, channel, opening, parsed).run(() -> {
                    subscription.handler().handle(parsed);
                    return null;
                });
            } catch (Throwable error) {
                throw Scope.<RuntimeException>rethrow(error);
            } finally {
                channel.close();
            }
        }
        return !handlers.isEmpty();
    }
}
