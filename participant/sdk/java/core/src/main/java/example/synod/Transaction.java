package example.synod;

import java.util.Optional;

/** A global transaction, as its initiator or a called service sees it. */
public final class Transaction {
    /** The request's header with the transaction's context, in base64. */
    public static final String CONTEXT_HEADER = "synod-context-bin";
    /** The response's header with the callee's votes, in base64. */
    public static final String VOTES_HEADER = "synod-votes-bin";
    /** The interceptors add this header to a response when it arrives. It holds the id for {@link #discard(String)}. */
    public static final String CALL_HEADER = "synod-call";

    private final Scope scope;

    private Transaction(Scope scope) {
        this.scope = scope;
    }

    /** Returns this thread's transaction. A consumer, a barrier or a step's try has none. */
    public static Optional<Transaction> current() {
        return Optional.ofNullable(Scope.current())
                .filter(scope -> scope.gtid != null)
                .map(Transaction::new);
    }

    /**
     * Returns the global transaction id, which is the same in all services. A transaction whose work calls this always
     * commits in two phases. After the commit, it returns {@link Committed#gtid}.
     */
    public String gtid() {
        return scope.disclose();
    }

    /**
     * Returns whether the transaction has committed and all its writes are readable. The initiator can ask after the
     * commit; see {@link Committed#visible}.
     */
    public boolean visible() {
        return scope.isVisible();
    }

    /** Waits for a lock, and returns its fencing token. The transaction commits only while its initiator holds it. */
    public long lock(String name) {
        scope.disclose();
        return scope.request(new Request("lock").with("name", name))
                .get("token")
                .asLong();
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
        scope.disclose();
        return new OutgoingCall(
                scope, scope.request(new Request("call").with("method", method).with("target", target)));
    }
}
