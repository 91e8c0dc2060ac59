package example.synod.testing;

import example.synod.Event;
import example.synod.Message;
import example.synod.RegisteredPool;
import example.synod.Scope;
import example.synod.StandIn;
import example.synod.Synod;
import example.synod.UsageException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.mockito.MockingDetails;
import org.mockito.Mockito;

/** Connects the SDK's seam to the parts of the test mode. */
final class TestStandIn extends StandIn {
    private static final boolean HAS_MOCKITO = isPresent("org.mockito.Mockito");
    static final boolean HAS_SPRING = isPresent("org.springframework.jdbc.datasource.DataSourceUtils")
            && isPresent("org.springframework.aop.framework.Advised")
            && isPresent("org.springframework.test.context.transaction.TestTransaction");

    volatile Memory memory = new Memory();
    /** Spring also reports a test's transaction to the threads that the test starts. */
    private volatile Thread testThread = Thread.currentThread();

    static boolean isPresent(String className) {
        try {
            Class.forName(className, false, TestStandIn.class.getClassLoader());
            return true;
        } catch (ClassNotFoundException absent) {
            return false;
        }
    }

    void start() {
        install();
    }

    void stop() {
        uninstall();
        Redirects.clear();
    }

    void beginTest() {
        memory = new Memory();
        testThread = Thread.currentThread();
    }

    /** Returns the message as it was published, since the event's body may have changed since. */
    Message messageOf(Synod synod, Event event) {
        return memory.publications.stream()
                .filter(publication -> publication.event() == event)
                .map(Memory.Publication::message)
                .findFirst()
                .orElseGet(() -> toMessage(synod, event));
    }

    void consume(Synod synod, List<Message> messages) {
        List<String> topics = messages.stream().map(Message::topic).distinct().toList();
        if (topics.size() != 1) {
            throw new UsageException("a batch needs messages of exactly one topic, but has the topics " + topics);
        }
        Map<String, Object> job =
                Map.of("messages", messages.stream().map(TestStandIn::encode).toList());
        if (runHandler(synod, "topic", topics.get(0), null, job)) return;
        throw new UsageException("the client has no consumer for the topic '" + topics.get(0)
                + "'; call Synod.consume first, or add the listener's bean to the test's context");
    }

    private static Map<String, Object> encode(Message message) {
        Map<String, Object> fields = new HashMap<>();
        fields.put("source", message.source());
        fields.put("id", message.id());
        fields.put("topic", message.topic());
        fields.put("key", Base64.getEncoder().encodeToString(message.key()));
        fields.put("body", message.body().clone());
        fields.put("headers", message.headers());
        fields.put("time_ms", message.time() == null ? null : message.time().toEpochMilli());
        fields.put("attempt", message.attempt());
        return fields;
    }

    void finishSteps(Synod synod) {
        for (Memory.DueStep due : memory.dueSteps) {
            if (runHandler(synod, "step", due.name(), due.database(), Map.of("step", due.job())))
                memory.dueSteps.remove(due);
        }
    }

    @Override
    public boolean postpone(Consumer<Scope.Outcome> callbacks) {
        return HAS_SPRING && SpringTransactions.postpone(callbacks);
    }

    @Override
    public void skipFinalFlush() {
        if (HAS_SPRING) SpringTransactions.skipFinalFlush();
    }

    @Override
    protected boolean isMock(Object object) {
        if (!HAS_MOCKITO || object == null) return false;
        MockingDetails details = Mockito.mockingDetails(object);
        return details.isMock() && !details.isSpy();
    }

    @Override
    protected Session connect() {
        return new MemorySession(memory);
    }

    @Override
    protected Runnable beforeScope() {
        return HAS_SPRING && Thread.currentThread() == testThread ? SpringTransactions.setTestAside() : () -> {};
    }

    @Override
    protected boolean isRedirected(RegisteredPool pool) {
        try {
            return Redirects.covers(pool);
        } catch (SQLException closed) {
            return false;
        }
    }

    @Override
    protected Connection getConnection(RegisteredPool pool, DataSource original) throws SQLException {
        return Redirects.getConnection(pool, original);
    }

    @Override
    protected void publish(Connection connection, Event event, Message message) throws SQLException {
        TrackedConnection tracked = TrackedConnection.find(connection);
        if (Scope.current() == null && connection.isReadOnly()) {
            throw new SQLException("cannot publish in a read-only transaction", "25006");
        }
        var publications = memory.publications;
        var publication = new Memory.Publication(event, message);
        publications.add(publication);
        Runnable undo = () -> publications.removeIf(known -> known == publication);
        if (HAS_SPRING && Scope.current() == null) SpringTransactions.onRollback(undo);
        if (tracked != null) {
            tracked.onRollback(undo);
        } else if (Scope.current() != null) {
            Scope.current().afterCompletion(outcome -> {
                if (outcome == Scope.Outcome.ABORTED) undo.run();
            });
        }
    }
}
