package example.synod;

/** The transaction may have committed. Call {@link Synod#resolve} before repeating the work. */
public final class InDoubtException extends SynodException {
    private final String gtid;

    InDoubtException(String gtid, Object problem) {
        // The problem is not the cause, where a handler for a retryable error would find it.
        super(gtid + " may have committed: " + problem, 500, null);
        this.gtid = gtid;
    }

    /** Returns the transaction's id. */
    public String gtid() {
        return gtid;
    }
}
