package example.synod;

/**
 * The transaction has aborted because it used one database in two branches, which cannot see each other's writes. This
 * is a bug in the program, so neither a retry nor a discard helps. The message names both routes and the remedies; see
 * also {@link Transaction#independentBy}.
 */
public final class OverlapException extends AbortedException {
    static final String REASON = "overlap";

    OverlapException(String message, Throwable replaced) {
        // The application's error is not the cause, where a handler for a business refusal would find it.
        super(message, 500, REASON, null);
        if (replaced != null) addSuppressed(replaced);
    }

    @Override
    SynodException withMessage(String message) {
        return new OverlapException(message, null);
    }
}
