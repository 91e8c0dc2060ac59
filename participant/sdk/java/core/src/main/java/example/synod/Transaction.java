package example.synod;

import java.util.Objects;
import java.util.Optional;

/** A global transaction, as its initiator or a called service sees it. */
public final class Transaction {
    /** The request's header with the transaction's context, in base64. */
    public static final String CONTEXT_HEADER = "synod-context-bin";
    /** The response's header with the callee's votes, in base64. */
    public static final String VOTES_HEADER = "synod-votes-bin";
    /** The interceptors add this header to a response when it arrives. It holds the id for {@link #discard(String)}. */
    public static final String CALL_HEADER = "synod-call";

    /** What is known about a transaction. */
    public enum Outcome {
        /** The work is running or may run again, or this service is a callee. */
        PENDING,
        /** All of the transaction's work takes effect. */
        COMMITTED,
        /** None of the work takes effect, and no retry follows. */
        ABORTED,
        /**
         * The commit has been requested, and no agent has reported its result. If the transaction has ended like this,
         * call {@link Synod#resolve}.
         */
        IN_DOUBT
    }

    private final Scope scope;

    private Transaction(Scope scope) {
        this.scope = scope;
    }

    /** Returns this thread's transaction. A plain consumer, a barrier or a step's try has none. */
    public static Optional<Transaction> current() {
        return Optional.ofNullable(Scope.current())
                .filter(scope -> scope.gtid != null)
                .map(Transaction::new);
    }

    /**
     * Returns the global transaction id, which is the same in all services. Each attempt has its own, and this
     * is that of the latest.
     */
    public String gtid() {
        return latestAttempt().gtid;
    }

    /**
     * Returns the outcome over all attempts. It is final before {@link Synod#transaction} or an annotated method returns
     * or throws. Any thread can ask. An exception that is not Synod's, such as that of a future which was cancelled or
     * has timed out, says nothing about the outcome.
     */
    public Outcome outcome() {
        return scope.initiator == null ? Outcome.PENDING : scope.initiator.outcome();
    }

    /**
     * Returns whether the transaction has committed and its writes are readable in all services. The initiator can ask
     * after the commit; see {@link Committed#visible}.
     */
    public boolean visible() {
        return latestAttempt().isVisible();
    }

    /**
     * Declares that this route or initiator touches only the data of this key, such as an item's id. Branches of one
     * transaction can share a database only if all have keys, and these differ. Synod cannot check that different keys
     * touch different data.
     *
     * <p>Call it once, before the first statement. Otherwise the transaction aborts.
     */
    public void independentBy(String key) {
        try {
            scope.enlistments.declareKey(Objects.requireNonNull(key, "the key is null"));
        } catch (RuntimeException error) {
            scope.fail(error);
            throw error;
        }
    }

    /**
     * Rolls the work back when it returns. A route still sends its own response, even one with a 2xx status, and votes
     * to abort. An initiator's work ends with an {@link AbortedException}.
     */
    public void setRollbackOnly() {
        requireCurrent("setRollbackOnly");
        scope.isRollbackOnly = true;
    }

    /**
     * Runs a hook at most once, outside the transaction, if this service's work commits. It is lost if the process dies,
     * and dropped if a savepoint that precedes it is rolled back.
     *
     * <p>An initiator runs it before the transaction returns. A callee responds first, runs it on another thread, and
     * logs its exception.
     */
    public void afterCommit(Runnable hook) {
        requireCurrent("afterCommit");
        scope.afterOutcome(outcome -> {
            if (outcome == Scope.Outcome.COMMITTED) hook.run();
        });
    }

    /**
     * Waits for a lock, and returns its fencing token. The transaction commits only while its initiator holds it.
     *
     * <p>Take it before the first statement. Above {@code READ COMMITTED}, it fails once a branch may have a snapshot,
     * which would hide the previous holder's writes.
     */
    public long lock(String name) {
        return scope.enlistments.sendLock(new Request("lock").with("name", name)).token;
    }

    /** Lets the transaction commit without a call, none of whose work then takes effect. */
    public void discard(String callId) {
        scope.request(new Request("discard").with("call", callId));
    }

    /**
     * Lets the transaction commit without a call that got no response, or for which Feign has thrown.
     *
     * @param error what the HTTP client threw
     */
    public void discard(Throwable error) {
        Throwable cause = error;
        for (int depth = 0; cause != null && depth < Channel.MAX_CAUSES; depth++) {
            String callId = scope.failedCalls.get(cause);
            if (callId != null) {
                discard(callId);
                return;
            }
            cause = cause.getCause();
        }
        throw scope.reject("discard got a " + error.getClass().getName()
                + " that identifies no call; pass the header or trailer " + CALL_HEADER + " of the call's response");
    }

    /** Begins a call to a service that joins. The target describes it in error messages. */
    public OutgoingCall beginCall(String method, String target) {
        Request request = new Request("call").with("method", method).with("target", target);
        return new OutgoingCall(scope, scope.enlistments.sendCall(request));
    }

    private void requireCurrent(String method) {
        if (Scope.current() == scope) return;
        throw scope.reject(method + " was called outside its transaction; call it in the work, on the same thread");
    }

    private Scope latestAttempt() {
        return scope.initiator == null ? scope : scope.initiator.latestAttempt;
    }
}
