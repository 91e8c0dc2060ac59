package example.synod;

/** The transaction, call or request has failed, and none of its enlisted work has any effect. */
public class AbortedException extends SynodException {
    private final String reason;

    AbortedException(String message, int status, String reason, Throwable cause) {
        super(message, status, cause);
        this.reason = reason;
    }

    /**
     * Returns null, {@code deadline}, {@code overlap}, {@code sibling} (another branch of the same transaction probably
     * holds the lock), or a barrier's {@code cancelled}, {@code confirmed}, {@code not_tried}, {@code mismatch} or
     * {@code expired}.
     */
    public String reason() {
        return reason;
    }
}
