package example.synod;

/** The transaction, call or request has failed, and none of its enlisted work has any effect. */
public class AbortedException extends SynodException {
    private final String reason;

    AbortedException(String message, int status, String reason, Throwable cause) {
        super(message, status, cause);
        this.reason = reason;
    }

    /**
     * Returns the cause if Synod knows it, and otherwise null.
     *
     * <ul>
     *   <li>{@code deadlock}: the transaction was aborted to resolve a deadlock. This is retryable.
     *   <li>{@code overload}: a pool's queue was too long to join. This is retryable.
     *   <li>{@code sibling}: another branch of the same transaction holds a lock that this one needs.
     *   <li>{@code deadline} or {@code overlap}.
     *   <li>From a barrier: {@code cancelled}, {@code confirmed}, {@code not_tried}, {@code mismatch} or
     *       {@code expired}.
     * </ul>
     */
    public String reason() {
        return reason;
    }

    @Override
    SynodException withMessage(String message) {
        return new AbortedException(message, status(), reason, null);
    }
}
