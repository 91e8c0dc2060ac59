package example.synod;

/** How a route takes part in its caller's transaction. Every mode rejects an invalid or expired transaction. */
public enum JoinMode {
    /** Joins, and rejects a request without a transaction. */
    REQUIRED,
    /**
     * Joins if the request carries a transaction, and otherwise begins its own. It cannot detect a caller that has lost
     * its transaction.
     */
    OPTIONAL,
    /**
     * Serves callers with and without a transaction. Within one, the route cannot write, and its locks end with its
     * response. It fails with {@link OverlapException} if it could miss the transaction's writes to its database.
     */
    READ_ONLY,
    /** Like {@link #READ_ONLY}, but accepts data without the transaction's own writes. */
    READ_ONLY_STALE;

    /** Returns whether this is one of the two read-only modes. */
    public boolean isReadOnly() {
        return this == READ_ONLY || this == READ_ONLY_STALE;
    }

    /** Adds the mode's fields to the request that opens a scope. */
    Request addTo(Request opening) {
        return switch (this) {
            case REQUIRED -> opening;
            case OPTIONAL -> opening.with("mode", "optional");
            case READ_ONLY -> opening.with("mode", "read_only");
            case READ_ONLY_STALE -> opening.with("mode", "read_only").with("stale_reads", true);
        };
    }
}
