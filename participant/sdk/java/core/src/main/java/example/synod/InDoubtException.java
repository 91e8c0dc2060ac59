package example.synod;

/**
 * The transaction may have committed. Call {@link Synod#resolve} before repeating the work. From a barrier, it means
 * that the agent or the standby has not confirmed the commit; repeat the request in that case.
 */
public final class InDoubtException extends SynodException {
    private final String gtid;

    InDoubtException(String gtid, Object problem) {
        // The problem is not the cause, where a handler for a retryable error would find it.
        super(
                (gtid == null ? "the handler" : gtid) + " may have committed: " + problem,
                gtid == null ? 503 : 500,
                null);
        this.gtid = gtid;
    }

    /** Returns the transaction's id, or null for a consumer or barrier. */
    public String gtid() {
        return gtid;
    }

    private InDoubtException(String message) {
        super(message, 500, null);
        this.gtid = null;
    }

    @Override
    SynodException withMessage(String message) {
        return new InDoubtException(message);
    }
}
