package example.synod;

import example.synod.Channel.AgentLostException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * One attempt of a transaction, one incoming call, or one run of a handler. It belongs to the thread that opened it.
 * Only a framework's integration needs this class; applications use {@link Transaction}.
 */
public final class Scope {
    /**
     * What opened a scope. A step's is a confirm or cancel, and has no local transaction. That of a transactional consumer
     * is an initiator's.
     */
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

    /** The requests after which a transaction may hold locks outside this scope's branches. */
    private static final Set<String> LOCKING_OPS = Set.of("call", "try", "lock");

    final Synod synod;
    final long beganAtMs = System.currentTimeMillis();
    final Map<String, String> traceHeaders;
    final Map<RegisteredPool, Branch> branches = new LinkedHashMap<>();
    final Map<RegisteredPool, Integer> handleCounts = new ConcurrentHashMap<>();
    /** The handles that have run a statement in a local transaction, and have not committed it. */
    final Set<ConnectionHandle> uncommittedHandles = new HashSet<>();
    /** The id of each failed call, by its exception. */
    final Map<Throwable, String> failedCalls = Collections.synchronizedMap(new IdentityHashMap<>());

    final Savepoints savepoints = new Savepoints(this);
    final DatabaseErrors databaseErrors = new DatabaseErrors();

    /** Only an initiator and a callee have one. */
    volatile String gtid;
    /** Null unless this is an attempt of an initiator. */
    Initiator initiator;

    /** Limits the wait for a connection. A consumer has no limit, and waits until its deadline. */
    long lockTimeoutMs = Long.MAX_VALUE;
    /** Whether the scope's transaction may hold a lock or a slot. */
    volatile boolean mayBlockOthers;

    Enlistments enlistments;
    /** Set during {@link Synod#outside}, whose work must not reach this scope's branches. */
    boolean isOutside;

    boolean isRetry;
    /** Whether this is a callee on a read-only route. */
    boolean isReadOnly;

    volatile boolean isRollbackOnly;

    /** Whether a step may have run. Until the reply to {@code end} says otherwise, each call counts as one. */
    volatile boolean ranStep;
    /** The agent's reply to {@code end}. */
    Reply ending = Reply.ABSENT;

    /** Null while the work runs. */
    volatile Outcome outcome;
    /** Set while a framework commits a local transaction. */
    Runnable onLocalCommit;
    /** The database that records a message or a barrier's request. */
    RegisteredPool recorder;
    /** The result of a barrier's try, as JSON. */
    String output;
    /** Whether a worker offers to send {@code end} itself, in order to ask for its next job in that request. */
    boolean mayDeferEnd;
    /** The request that the worker must send. It is null if the scope has sent it. */
    Request deferredEnd;

    private final Kind kind;
    /** Whether the channel is a worker's, which keeps it after the scope. */
    private final boolean isJob;

    private final Thread owner = Thread.currentThread();
    private final ScopeListener.Completion completion;
    /** Restores the thread's submitter, and the transaction of a test or callback that was set aside for this scope. */
    private final Runnable resumeThread;

    private final List<Consumer<Outcome>> hooks = new ArrayList<>();
    /** A callee's hooks that need the outcome. */
    private final List<Consumer<Outcome>> waitingHooks = new ArrayList<>();
    /**
     * Serializes the requests and the end of the scope. Another thread may report a call's result, or fail the scope.
     */
    private final ReentrantLock requesting = new ReentrantLock();

    private boolean holdsHookSlot;
    private boolean hasSentEndScripts;
    private volatile boolean isVisible;
    private Channel channel;
    private Throwable expectedAfterCommit;
    private long deadlineNs;
    private volatile boolean hasEnded;
    private volatile Throwable failure;
    /** Replaces the work's own error, even if the agent is lost before the end. */
    private volatile OverlapException overlap;
    /** Describes why a branch could not begin. The work may wrap or replace that error. */
    private Map<String, Object> enlistFailure;

    /** The error to report if a job's deadline passes now, because it is waiting for a connection. */
    private volatile Map<String, Object> stall;

    Scope(Synod synod, Kind kind, String name, Map<String, String> traceHeaders) {
        this(synod, kind, name, traceHeaders, false);
    }

    Scope(Synod synod, Kind kind, String name, Map<String, String> traceHeaders, boolean isJob) {
        if (kind == Kind.INITIATOR && current() != null && current().gtid == null) {
            throw current().reject(notInTransaction("begin one, which would repeat with it"));
        }
        if (current() != null) {
            throw current()
                    .reject("a transaction or handler was started inside another; call its work directly to make it "
                            + "part of the open one, or use Synod.outside to let it commit alone");
        }
        this.synod = synod;
        this.kind = kind;
        this.isJob = isJob;
        this.traceHeaders = traceHeaders;
        StandIn standIn = StandIn.current();
        Runnable resumeTest = standIn == null ? () -> {} : standIn.beforeScope();
        ThreadState thread = ThreadState.get();
        Runnable resumeFramework = thread.isInLocalCallbacks ? synod.framework.suspend() : () -> {};
        // A task that begins a scope of its own is independent of its submitter's scope.
        Runnable restoreSubmitter = thread.replaceSubmitter(null, thread.enclosingTransactions());
        this.resumeThread = () -> {
            restoreSubmitter.run();
            resumeFramework.run();
            resumeTest.run();
        };
        try {
            synod.framework.beforeScope();
            thread.checkNoLocalTransaction();
            // A transactional consumer continues its message's trace, like any other.
            Kind observedKind = isJob && kind == Kind.INITIATOR ? Kind.CONSUMER : kind;
            this.completion = synod.listener.beforeScope(observedKind, name, traceHeaders);
        } catch (RuntimeException | Error error) {
            resumeThread.run();
            throw error;
        }
    }

    /** Returns this thread's scope, or null. */
    public static Scope current() {
        ThreadState thread = ThreadState.get();
        thread.detectSuspension();
        return thread.current;
    }

    /**
     * Takes this thread out of its scope and its local transactions, until the result is run. The framework's own state stays bound; applications
     * use {@link Synod#outside}.
     */
    public static Runnable suspend() {
        return ThreadState.get().suspend();
    }

    /**
     * Sets whether this thread runs the callbacks of a local transaction that has ended, but that the framework still has
     * bound. A scope may begin there, and {@linkplain TransactionFramework#suspend unbinds} that transaction while it runs.
     *
     * @return the previous value
     */
    public static boolean setInLocalCallbacks(boolean isInLocalCallbacks) {
        ThreadState thread = ThreadState.get();
        boolean previous = thread.isInLocalCallbacks;
        thread.isInLocalCallbacks = isInLocalCallbacks;
        return previous;
    }

    /** Returns what opened it. */
    public Kind kind() {
        return kind;
    }

    /** Returns whether the same work has run before, in an attempt that aborted. */
    public boolean isRetry() {
        return isRetry;
    }

    /** Runs a hook after the scope, outside it. The hook's exception reaches the scope's caller. */
    public void afterCompletion(Consumer<Outcome> hook) {
        hooks.add(hook);
    }

    /**
     * Like {@link #afterCompletion}, except in a callee. There the hook waits for the outcome on another thread, gets
     * {@link Outcome#UNKNOWN} only if that wait expires, and its exception is logged. After a rollback to a savepoint
     * that precedes it, the hook gets {@link Outcome#ABORTED}.
     */
    public void afterOutcome(Consumer<Outcome> hook) {
        if (kind == Kind.CALLEE) waitingHooks.add(savepoints.follow(hook));
        else hooks.add(savepoints.follow(hook));
    }

    /** Logs the exception of a hook that has no caller to receive it, and counts it in the agent's metrics. */
    public void reportFailedHook(Throwable error) {
        synod.hookRunner.reportFailure(gtid == null ? "a handler" : gtid, error);
    }

    /** Prevents the commit, and rolls back the local transactions. */
    public void fail(Throwable cause) {
        requesting.lock();
        try {
            if (hasEnded) return;
            if (failure == null) failure = cause;
        } finally {
            requesting.unlock();
        }
        if (Thread.currentThread() == owner) branches.values().forEach(Branch::release);
    }

    /**
     * Fails the scope because of a misuse, and returns the exception to throw. The scope stays failed if the
     * application catches it.
     *
     * @param message what the program did, and what to do instead
     */
    public UsageException reject(String message) {
        UsageException error = new UsageException(message);
        fail(error);
        return error;
    }

    /**
     * Runs a framework's commit of a local transaction. Meanwhile, {@code Connection.commit} runs {@code onCommit}
     * instead of failing.
     */
    public void commitLocally(Runnable commit, Runnable onCommit) {
        Runnable outer = onLocalCommit;
        onLocalCommit = onCommit;
        try {
            commit.run();
        } catch (RuntimeException | Error error) {
            if (outcome == Outcome.COMMITTED && failure == null) throw new AfterCommitException(gtid, error);
            throw error;
        } finally {
            onLocalCommit = outer;
        }
    }

    /**
     * Commits before the work has returned and leaves the scope, or throws why it cannot. A second call repeats the
     * result.
     */
    public void commit() {
        // The rest of the work and the framework's callbacks would delay the request.
        mayDeferEnd = false;
        end(null);
        if (failure != null) throw Scope.<RuntimeException>rethrow(failure);
        ThreadState.get().current = null;
    }

    /**
     * Lets an exception that the application has exempted from rollback reach the caller after {@link #commit}. Any
     * other becomes an {@link AfterCommitException}, and so does one that contains an error of Synod's.
     */
    public void expectAfterCommit(Throwable error) {
        expectedAfterCommit = error;
    }

    /** Sends the opening request. */
    Reply open(Supplier<Agent.Opening> request) {
        try {
            Agent.Opening opening = request.get();
            enter(opening.channel(), opening.reply());
            return opening.reply();
        } catch (RuntimeException error) {
            resumeThread.run();
            completion.afterScope(null, Outcome.ABORTED, error);
            throw error;
        }
    }

    void enter(Channel channel, Reply opening) {
        this.channel = channel;
        gtid = opening.gtid;
        if (opening.lockTimeoutMs != null) lockTimeoutMs = opening.lockTimeoutMs;
        mayBlockOthers = kind == Kind.CALLEE;
        enlistments = new Enlistments(this, opening);
        deadlineNs = System.nanoTime() + opening.timeoutMs * 1_000_000;
        if (kind == Kind.STEP) return;
        ThreadState.get().current = this;
        synod.framework.beforeWork(this);
    }

    /** Leaves a barrier's scope that the agent did not open, because the request is done. */
    void skip(Reply reply) {
        hasEnded = true;
        outcome = Outcome.COMMITTED;
        ending = reply;
        synod.agent.release(channel);
        leave(null);
    }

    /** Like {@link #fail}. The agent learns that a retry may succeed even if the work replaces the error. */
    void failToGetSlot(AbortedException cause) {
        if (failure == null && cause instanceof RetryableException) enlistFailure = describe(cause);
        fail(cause);
    }

    /** Like {@link #fail}, for a branch that has not begun within {@code timeoutMs}, the time that was left. */
    void failToEnlist(Throwable cause, long timeoutMs) {
        if (failure == null) {
            enlistFailure = describe(cause);
            enlistFailure.put("enlist_timeout_ms", Math.max(timeoutMs, 1));
        }
        fail(cause);
    }

    /**
     * Runs a step that precedes the branch's work. A pool may wait beyond the deadline, and that outage must not count as
     * a timeout of a job's handler.
     */
    <T> T reportingStall(Work<T, SQLException> step) throws SQLException {
        if (!isJob) return step.run();
        stall = Map.of("message", "no connection was ready", "enlist_timeout_ms", Math.max(remainingMs(), 1));
        try {
            return step.run();
        } finally {
            if (remainingMs() <= 0) enlistFailure = stall;
            stall = null;
        }
    }

    boolean isWaitingForConnection() {
        return stall != null;
    }

    /** Ends the scope of a hung handler from another thread, and frees its connections for other scopes. */
    void abandon() {
        Map<String, Object> timeout =
                Map.of("message", "the handler is still running after its timeout", "timed_out", true);
        Map<String, Object> error = Objects.requireNonNullElse(stall, timeout);
        requesting.lock();
        try {
            if (hasEnded) return;
            if (failure == null) failure = expiry(null);
            channel.exchange(
                    new Request("end").with("error", error).with("branches", enlistments.report()), Channel.TIMEOUT_MS);
        } catch (AgentLostException lost) {
            // The agent takes that for a failure too.
        } finally {
            channel.close();
            requesting.unlock();
        }
        // A scope that has failed gets no further branches.
        branches.values().forEach(Branch::abandon);
    }

    /** Returns null unless the scope runs in test mode. */
    StandIn standIn() {
        return channel instanceof StandInChannel local ? local.standIn : null;
    }

    /** Takes the connection of a branch from its pool. */
    Connection checkOut(RegisteredPool pool, PoolWait wait) throws SQLException {
        return channel instanceof StandInChannel local ? local.session.borrow(pool, pool.original) : wait.checkOut();
    }

    /** Returns the request for the scripts of a branch. Anything but the agent must be told the engine. */
    Request branchRequest(RegisteredPool pool) {
        Request request = new Request("branch").with("database", pool.database);
        return channel instanceof LazyChannel ? request.with("engine", pool.engine) : request;
    }

    Map<String, Object> describe(Throwable error) {
        return Channel.describe(error, databaseErrors);
    }

    long remainingMs() {
        return (deadlineNs - System.nanoTime()) / 1_000_000;
    }

    boolean isVisible() {
        return isVisible;
    }

    /** Returns whether the attempt has aborted, and the agent has not ruled out that another may succeed. */
    boolean canBeRetried() {
        return outcome == Outcome.ABORTED && ending.error != ErrorKind.FAILED;
    }

    boolean holdsConnection(RegisteredPool pool) {
        Branch branch = branches.get(pool);
        return branch != null && branch.holdsConnection();
    }

    boolean hasEnded() {
        return hasEnded;
    }

    boolean isOpen() {
        return !hasEnded && failure == null && remainingMs() >= 0;
    }

    /** Returns whether {@link #commit} has succeeded within {@link #commitLocally}, which is still running. */
    boolean isInCommitCallbacks() {
        return Thread.currentThread() == owner && outcome == Outcome.COMMITTED && onLocalCommit != null;
    }

    void checkOpen() {
        if (hasEnded) {
            String message = "a connection or call was used after its transaction has ended; "
                    + "finish the work before it returns, or get a new connection";
            throw current() == null ? new UsageException(message) : current().reject(message);
        }
        if (remainingMs() < 0) fail(expiry(null));
        if (failure instanceof SynodException own) throw own;
        if (failure != null) {
            throw new AbortedException("the transaction has rolled back: " + failure, 500, null, failure);
        }
    }

    Branch branchOf(RegisteredPool pool) {
        checkOpen();
        if (Thread.currentThread() != owner) {
            throw reject("an enlisted connection was used on another thread; run its statements on " + owner.getName());
        }
        if (isOutside) {
            throw reject(
                    "an enlisted connection was used in Synod.outside or in a step's try, which must commit alone; "
                            + "get another connection from the pool there");
        }
        return branches.computeIfAbsent(pool, key -> new Branch(this, key));
    }

    Reply request(Request request) {
        if (LOCKING_OPS.contains(request.fields.get("op"))) mayBlockOthers = true;
        return exclusively(() -> {
            try {
                return channel.request(request, remainingMs() + Channel.TIMEOUT_MS);
            } catch (AgentLostException | OverlapException fatal) {
                if (fatal instanceof OverlapException found) overlap = found;
                failure = fatal;
                throw fatal;
            }
        });
    }

    /** Returns {@link Reply#ABSENT} instead of waiting for another thread's request, such as one for a lock. */
    Reply requestUnlessBusy(Request request) {
        if (!requesting.tryLock()) return Reply.ABSENT;
        try {
            return request(request);
        } finally {
            requesting.unlock();
        }
    }

    /** Runs an action in the open scope, while no other thread can send a request. */
    <T> T exclusively(Supplier<T> action) {
        requesting.lock();
        try {
            checkOpen();
            return action.get();
        } finally {
            requesting.unlock();
        }
    }

    <T, E extends Throwable> T run(Work<T, E> work) throws E {
        T value = null;
        Throwable error = null;
        try {
            value = work.run();
            if (!hasEnded && value instanceof Future<?> future) requireSuccess(future);
        } catch (Throwable thrown) {
            error = thrown;
        }
        leave(error);
        return value;
    }

    /** Work that returns a future has succeeded only if the future has. */
    private void requireSuccess(Future<?> future) throws InterruptedException {
        if (!future.isDone()) throw reject("the work returned a future that is still running; wait for it in the work");
        try {
            future.get();
        } catch (ExecutionException error) {
            throw new AbortedException("the work returned a failed future", 500, null, error.getCause());
        }
    }

    /** Ends the scope unless {@link #commit} has, runs its hooks, and throws the error for the caller. */
    void leave(Throwable error) {
        boolean hasEndedEarly = hasEnded;
        try {
            synod.framework.afterWork(this);
        } catch (RuntimeException | Error frameworkError) {
            fail(frameworkError);
        }
        try {
            end(error);
        } finally {
            ThreadState.get().current = null;
        }

        boolean hasFailedAfterCommit = hasEndedEarly && failure == null && error != null;
        Throwable thrown = runHooks(hasFailedAfterCommit ? asCommitted(error) : failure);
        if (thrown != null) throw Scope.<RuntimeException>rethrow(thrown);
    }

    /** Keeps an error that followed the commit from looking like an abort. */
    private Throwable asCommitted(Throwable error) {
        boolean isExpected = error == expectedAfterCommit && !SynodException.isWithin(error);
        return isExpected || error instanceof AfterCommitException ? error : new AfterCommitException(gtid, error);
    }

    /** Keeps the outcome of another transaction, which the work has run, from looking like this one's. */
    private Throwable asAborted(Throwable error) {
        if (kind != Kind.INITIATOR || !SynodException.suggestsCommit(error)) return error;
        String message = gtid + " aborted after an error of another transaction: " + error.getMessage();
        return new AbortedException(message, 500, null, error);
    }

    /**
     * Runs everything that follows the scope, and returns the error to throw. A failed hook never hides the outcome.
     */
    private Throwable runHooks(Throwable error) {
        List<Runnable> tasks = new ArrayList<>();
        tasks.add(() -> completion.afterScope(gtid, outcome, error));
        tasks.add(() -> synod.framework.afterScope(error != null));
        hooks.forEach(hook -> tasks.add(() -> hook.accept(outcome)));
        tasks.add(this::dispatchWaitingHooks);
        tasks.add(resumeThread);
        Throwable thrown = error;
        for (Runnable task : tasks) {
            try {
                task.run();
            } catch (Throwable hookError) {
                if (thrown == null) {
                    thrown = outcome == Outcome.COMMITTED ? new AfterCommitException(gtid, hookError) : hookError;
                } else if (thrown != hookError) {
                    thrown.addSuppressed(hookError);
                }
            }
        }
        return thrown;
    }

    private void dispatchWaitingHooks() {
        boolean hasSucceeded = failure == null;
        if (holdsHookSlot && hasSucceeded) {
            synod.hookRunner.runAfterOutcome(gtid, ending, waitingHooks);
            return;
        }
        if (holdsHookSlot) synod.hookRunner.releaseSlot();
        synod.hookRunner.run(gtid, !awaitsOutcome() && hasSucceeded ? Outcome.COMMITTED : outcome, waitingHooks);
    }

    /** A read-only callee has nothing to commit, and one in test mode commits when it ends. */
    private boolean awaitsOutcome() {
        return !isReadOnly && standIn() == null;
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
        if (failure != null) {
            failure = asAborted(failure);
            fail(failure);
        }
        requesting.lock();
        try {
            hasEnded = true;
            failure = report();
            if (ranStep) SynodException.afterStep(failure);
        } finally {
            requesting.unlock();
        }
    }

    /** Enlists the database that records a message or a barrier's request, if the scope has one. */
    void enlistRecorder() throws SQLException {
        if (recorder != null && !recorder.isMock) branchOf(recorder).enlist(Branch.DEFAULT_ISOLATION);
    }

    private void prepare() throws SQLException {
        if (isRollbackOnly) throw requestedRollback();
        if (!uncommittedHandles.isEmpty()) {
            throw reject("the work began a local transaction with setAutoCommit(false), and left it open; "
                    + "remove the local transaction, since Synod commits when the work returns");
        }
        if (!isReadOnly) synod.framework.beforePrepare(this);
        enlistRecorder();
        if (output != null) branchOf(recorder).replaceEndScript(request(new Request("output").with("output", output)));
        checkOpen();
        for (Branch branch : branches.values()) branch.finishWork();
        if (remainingMs() < 0) throw expiry(null);
        if (!waitingHooks.isEmpty() && awaitsOutcome()) {
            synod.hookRunner.acquireSlot();
            holdsHookSlot = true;
        }
        hasSentEndScripts = true;
        EndScripts.run(branches.values().stream().filter(Branch::isEnlisted).toList());
    }

    /**
     * Sends {@code end}, and returns the error to throw. That is the application's own, unless the agent knows more.
     */
    private Throwable report() {
        // Hooks run only after the reply, which may take 5 s if it waits for a job.
        if (mayDeferEnd && failure == null && hooks.isEmpty()) {
            outcome = Outcome.COMMITTED;
            branches.values().forEach(Branch::release);
            deferredEnd = endRequest();
            return null;
        }
        boolean hasExpired = remainingMs() < 0;
        // The end script of a consumer or barrier commits, and may have done so even if it has failed.
        boolean mayHaveCommitted = recorder != null && hasSentEndScripts;
        outcome = failure == null || mayHaveCommitted ? Outcome.UNKNOWN : Outcome.ABORTED;
        try {
            sendEnd();
        } catch (RuntimeException | Error interruption) {
            channel.close();
            return concludeWithoutReply(interruption);
        }
        if (!isJob) synod.agent.release(channel);
        if (ending.ranStep != null) ranStep = ending.ranStep;
        if (ending.error == ErrorKind.IN_DOUBT && gtid == null) {
            // A handler has committed, and the standby has not confirmed it. There is no gtid to resolve.
            return new InDoubtException(null, ending.message);
        }
        return failure == null ? concludeSuccess() : concludeFailure(hasExpired);
    }

    private Request endRequest() {
        return new Request("end")
                .with("branches", enlistments.report())
                .with("error", enlistFailure != null ? enlistFailure : describe(failure))
                .with("undone", gtid == null ? null : savepoints.report())
                .with("hooks", holdsHookSlot && failure == null ? true : null);
    }

    private void sendEnd() {
        branches.values().forEach(Branch::release);
        Reply reply = channel.exchange(endRequest(), failure == null ? outcomeWaitMs() : 2 * Channel.TIMEOUT_MS);
        ending = reply;
        isVisible = reply.isVisible;
    }

    private long outcomeWaitMs() {
        return Math.max(remainingMs(), 0) + Channel.END_GRACE_MS;
    }

    private Throwable concludeWithoutReply(Throwable interruption) {
        if (kind == Kind.BARRIER && hasSentEndScripts) {
            if (failure == null) outcome = Outcome.COMMITTED;
            return new InDoubtException(null, interruption);
        }
        if (overlap != null) return overlap;
        if (failure != null) return failure;
        if (kind == Kind.INITIATOR) return resolve();
        // A callee has no votes to send. The `end` script of any other handler has committed.
        outcome = kind == Kind.CALLEE ? Outcome.ABORTED : Outcome.COMMITTED;
        return kind == Kind.CONSUMER ? null : interruption;
    }

    /** Interprets the reply after the work and its scripts have succeeded. */
    private Throwable concludeSuccess() {
        if (ending.error == ErrorKind.NONE) {
            outcome = kind == Kind.CALLEE ? Outcome.UNKNOWN : Outcome.COMMITTED;
            return null;
        }
        if (ending.error == ErrorKind.IN_DOUBT && kind == Kind.INITIATOR) return resolve();
        // The `end` script of a consumer or barrier has committed, regardless of the reply.
        outcome = recorder == null ? Outcome.ABORTED : Outcome.COMMITTED;
        return Channel.failure(ending, null);
    }

    /** Interprets the reply after the work has rolled back. */
    private Throwable concludeFailure(boolean hasExpired) {
        // A barrier succeeds despite the failure if a duplicate did the work.
        if (ending.error == ErrorKind.NONE) return kind == Kind.BARRIER ? null : failure;
        outcome = Outcome.ABORTED;
        // A retry would repeat another transaction, which the work may have committed.
        boolean mayRepeatOther = kind == Kind.INITIATOR && SynodException.suggestsCommit(failure.getCause());
        if (ending.error == ErrorKind.RETRY && mayRepeatOther) return failure;
        if (ending.knowsCause()) return Channel.failure(ending, failure);
        return hasExpired ? expiry(failure) : failure;
    }

    private Throwable resolve() {
        try {
            if (!synod.agent.resolve(gtid)) {
                outcome = Outcome.ABORTED;
                return new RetryableException(gtid + " aborted, because its commit got no response", null);
            }
            outcome = Outcome.COMMITTED;
            return null;
        } catch (InDoubtException error) {
            return error;
        }
    }

    /** Returns the message for a handler that has tried what only a global transaction can do. */
    static String notInTransaction(String action) {
        return "a plain consumer or a barrier is not part of a global transaction, and cannot " + action
                + "; declare the consumer with transactional = true";
    }

    static AbortedException requestedRollback() {
        return new AbortedException("the work has set the transaction to rollback-only", 500, null, null);
    }

    private static AbortedException expiry(Throwable cause) {
        return new AbortedException("the deadline expired before the work finished", 504, "deadline", cause);
    }

    @SuppressWarnings("unchecked")
    static <E extends Throwable> E rethrow(Throwable error) throws E {
        throw (E) error;
    }
}
