package example.synod;

import static example.synod.Channel.op;

import example.synod.Channel.AgentLostException;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.node.MissingNode;

/**
 * One attempt of a transaction, one incoming call, or one run of a handler. It belongs to the thread that opened it. Only a
 * framework's integration needs this class; applications use {@link Transaction}.
 */
public final class Scope {
    /** What opened a scope. A step's is a confirm or cancel, and has no local transaction. */
    public enum Kind {
        INITIATOR,
        CALLEE,
        CONSUMER,
        STEP,
        BARRIER
    }

    /** How a scope ended. A callee that has voted, and a transaction in doubt, do not know. */
    public enum Outcome {
        COMMITTED,
        ABORTED,
        UNKNOWN
    }

    private static final ThreadLocal<Scope> CURRENT = new ThreadLocal<>();

    final Synod synod;
    final Map<String, String> traceHeaders;
    final Map<EnlistingDataSource, Branch> branches = new LinkedHashMap<>();
    final Map<EnlistingDataSource, Integer> handleCounts = new ConcurrentHashMap<>();
    String gtid;
    /** Set during a step's try, whose requests are no calls of the transaction. */
    boolean isTrying;

    boolean ranStep;
    JsonNode ending = MissingNode.getInstance();
    Outcome outcome = Outcome.ABORTED;
    /** Set while a framework commits a local transaction. */
    Runnable onLocalCommit;
    /** The database that records a message or a barrier's request. */
    EnlistingDataSource recorder;
    /** The result of a barrier's try, as JSON. */
    String output;

    private final Kind kind;
    private final Thread owner = Thread.currentThread();
    private final BiConsumer<String, Throwable> afterScope;
    private final List<Consumer<Outcome>> hooks = new ArrayList<>();
    /** The result of a call may arrive on another thread. */
    private final ReentrantLock requesting = new ReentrantLock();

    private Channel channel;
    private long deadlineNs;
    private volatile boolean hasEnded;
    private volatile Throwable failure;

    Scope(Synod synod, Kind kind, String name, Map<String, String> traceHeaders) {
        if (current() != null) throw new UsageException("this cannot run inside a transaction or handler");
        this.synod = synod;
        this.kind = kind;
        this.traceHeaders = traceHeaders;
        this.afterScope = synod.listener.beforeScope(kind, name, traceHeaders);
    }

    /** Returns this thread's scope, or null. */
    public static Scope current() {
        return CURRENT.get();
    }

    /** Takes this thread out of its scope, until the result is run. */
    public static Runnable suspend() {
        Scope suspended = current();
        CURRENT.remove();
        return () -> CURRENT.set(suspended);
    }

    /** Returns what opened it. */
    public Kind kind() {
        return kind;
    }

    /** Runs a hook after the scope, outside it. The hook's exception reaches the scope's caller. */
    public void afterCompletion(Consumer<Outcome> hook) {
        hooks.add(hook);
    }

    /** Prevents the commit, and rolls back the local transactions. */
    public void fail(Throwable cause) {
        if (hasEnded) return;
        if (failure == null) failure = cause;
        if (Thread.currentThread() == owner) branches.values().forEach(branch -> branch.release(true));
    }

    /**
     * Runs a framework's commit of a local transaction. Meanwhile, {@code Connection.commit} runs {@code onCommit} instead of
     * failing.
     */
    public void commitLocally(Runnable commit, Runnable onCommit) {
        Runnable outer = onLocalCommit;
        onLocalCommit = onCommit;
        try {
            commit.run();
        } finally {
            onLocalCommit = outer;
        }
    }

    /** Commits before the work has returned and leaves the scope, or throws why it cannot. A second call repeats the result. */
    public void commit() {
        end(null);
        if (failure != null) throw Scope.<RuntimeException>rethrow(failure);
        CURRENT.remove();
    }

    /** Sends the opening request. */
    JsonNode open(Map<String, Object> request, long waitMs) {
        try {
            Agent.Opening opening = synod.agent.open(request, waitMs);
            enter(opening.channel(), opening.reply());
            return opening.reply();
        } catch (RuntimeException error) {
            afterScope.accept(null, error);
            throw error;
        }
    }

    void enter(Channel channel, JsonNode opening) {
        this.channel = channel;
        gtid = opening.path("gtid").asString(null);
        deadlineNs = System.nanoTime() + opening.path("timeout_ms").asLong(0) * 1_000_000;
        if (kind != Kind.STEP) CURRENT.set(this);
    }

    /** Leaves a barrier's scope that the agent did not open, because the request is done. */
    void skip(JsonNode reply) {
        hasEnded = true;
        ending = reply;
        synod.agent.release(channel);
        leave(null);
    }

    long remainingMs() {
        return (deadlineNs - System.nanoTime()) / 1_000_000;
    }

    boolean isOpen() {
        return !hasEnded && failure == null && remainingMs() >= 0;
    }

    /** Returns whether {@link #commit} has succeeded within {@link #commitLocally}, which is still running. */
    boolean isInCommitCallbacks() {
        return Thread.currentThread() == owner && outcome == Outcome.COMMITTED && onLocalCommit != null;
    }

    void checkOpen() {
        if (hasEnded) throw new UsageException("the transaction has ended, and its connections and calls with it");
        if (remainingMs() < 0 && failure == null) failure = expiry(null);
        if (failure instanceof SynodException own) throw own;
        if (failure != null)
            throw new AbortedException("the transaction has rolled back: " + failure, 500, null, failure);
    }

    Branch branchOf(EnlistingDataSource source) {
        checkOpen();
        if (Thread.currentThread() != owner)
            throw new UsageException("a transaction's connection belongs to its thread");
        return branches.computeIfAbsent(source, key -> new Branch(this, key));
    }

    JsonNode request(Map<String, Object> request) {
        requesting.lock();
        try {
            checkOpen();
            return channel.request(request, remainingMs() + Channel.TIMEOUT_MS);
        } catch (AgentLostException lost) {
            failure = lost;
            throw lost;
        } finally {
            requesting.unlock();
        }
    }

    <T, E extends Throwable> T run(Work<T, E> work) throws E {
        T value = null;
        Throwable error = null;
        try {
            value = work.run();
        } catch (Throwable thrown) {
            error = thrown;
        }
        leave(error);
        return value;
    }

    /** Ends the scope unless {@link #commit} has, runs its hooks, and throws the error for the caller. */
    void leave(Throwable error) {
        boolean hadEnded = hasEnded;
        try {
            end(error);
        } finally {
            CURRENT.remove();
        }
        // After an early commit, the work may still throw. A barrier succeeds despite an error if a duplicate did the
        // work.
        Throwable thrown = failure == null && hadEnded ? error : failure;
        afterScope.accept(gtid, thrown);
        for (Consumer<Outcome> hook : hooks) {
            try {
                hook.accept(outcome);
            } catch (RuntimeException hookError) {
                if (thrown == null) thrown = hookError;
                else if (thrown != hookError) thrown.addSuppressed(hookError);
            }
        }
        if (thrown instanceof SynodException && outcome == Outcome.COMMITTED && failure == null) {
            throw new IllegalStateException("the transaction has committed, but what followed it failed", thrown);
        }
        if (thrown != null) throw Scope.<RuntimeException>rethrow(thrown);
    }

    private void end(Throwable error) {
        if (hasEnded) return;
        if (error != null) failure = error;
        try {
            if (failure == null) prepare();
        } catch (SQLException scriptError) {
            failure = new AbortedException(
                    "cannot end the local transaction: " + scriptError.getMessage(), 500, null, scriptError);
        } catch (Throwable other) {
            failure = other;
        }
        if (failure != null) fail(failure);
        requesting.lock();
        try {
            hasEnded = true;
            failure = report();
        } finally {
            requesting.unlock();
        }
    }

    private void prepare() throws SQLException {
        if (recorder != null) branchOf(recorder).enlist(Branch.DEFAULT_ISOLATION);
        if (output != null) branchOf(recorder).setOutput(output);
        checkOpen();
        for (Branch branch : branches.values()) branch.end();
    }

    /** Sends {@code end}, and returns the error to throw. That is the application's own, unless the agent knows more. */
    private Throwable report() {
        boolean hasExpired = remainingMs() < 0;
        try {
            long waitMs = failure == null ? Math.max(remainingMs(), 0) + Channel.END_GRACE_MS : 2 * Channel.TIMEOUT_MS;
            ending = channel.exchange(op("end", "error", Channel.describe(failure)), waitMs);
        } catch (AgentLostException lost) {
            if (failure != null) return failure;
            if (kind == Kind.INITIATOR) return resolve();
            // A handler's own commit has succeeded.
            outcome = kind == Kind.CALLEE ? Outcome.ABORTED : Outcome.COMMITTED;
            return kind == Kind.CONSUMER ? null : lost;
        }
        if (kind != Kind.CONSUMER && kind != Kind.STEP) synod.agent.release(channel);
        ranStep |= ending.path("ran_step").asBoolean(false);
        String error = ending.path("error").asString("");
        if (failure == null && error.equals("in_doubt") && kind == Kind.INITIATOR) return resolve();
        if (failure == null && (error.isEmpty() || recorder != null)) {
            outcome = kind == Kind.CALLEE ? Outcome.UNKNOWN : Outcome.COMMITTED;
        }
        if (error.isEmpty()) return kind == Kind.BARRIER ? null : failure;
        if (failure == null || error.equals("retry") || ending.has("reason")) return Channel.failure(ending, failure);
        return hasExpired ? expiry(failure) : failure;
    }

    private Throwable resolve() {
        try {
            if (!synod.agent.resolve(gtid)) {
                return new RetryableException(gtid + " aborted, because its commit got no response", null);
            }
            outcome = Outcome.COMMITTED;
            return null;
        } catch (InDoubtException error) {
            outcome = Outcome.UNKNOWN;
            return error;
        }
    }

    private static AbortedException expiry(Throwable cause) {
        return new AbortedException("the deadline expired before the work finished", 504, "deadline", cause);
    }

    @SuppressWarnings("unchecked")
    static <E extends Throwable> E rethrow(Throwable error) throws E {
        throw (E) error;
    }
}
