package example.synod;

/** A request that is part of its caller's transaction, from {@link Synod#join} until {@link #end}, on one thread. */
public final class IncomingCall {
    private final Scope scope;

    IncomingCall(Scope scope) {
        this.scope = scope;
    }

    /**
     * Prepares the work and votes, or rolls it back. Send no response before that.
     *
     * @param error why the work failed, or null. Any status but 2xx is a failure.
     * @return the error to report, or null. It is a {@link SynodException} if Synod knows more than the application.
     */
    public Throwable end(Throwable error) {
        try {
            scope.leave(error);
            return null;
        } catch (Throwable failure) {
            return failure;
        }
    }

    /** Returns the value of {@link Transaction#VOTES_HEADER} for the response, also after an error, or null. */
    public String votes() {
        return Channel.headers(scope.ending).get(Transaction.VOTES_HEADER);
    }
}
