package example.synod;

/** The application did something that could break atomicity. */
public final class UsageException extends AbortedException {
    /** Creates one whose message names the remedy. */
    public UsageException(String message) {
        super(message, 500, null, null);
    }
}
