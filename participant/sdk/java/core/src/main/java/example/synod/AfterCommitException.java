package example.synod;

/** The transaction has committed, and a hook failed afterwards. Do not repeat the work. */
public final class AfterCommitException extends SynodException {
    AfterCommitException(String gtid, Throwable problem) {
        // The problem is not the cause, where a handler for an abort would find it.
        super(
                (gtid == null ? "the handler" : gtid) + " has committed, but what followed it failed: " + problem,
                500,
                null);
        addSuppressed(problem);
    }

    private AfterCommitException(String message) {
        super(message, 500, null);
    }

    @Override
    SynodException withMessage(String message) {
        return new AfterCommitException(message);
    }
}
