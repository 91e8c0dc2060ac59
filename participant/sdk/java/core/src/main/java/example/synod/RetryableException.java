package example.synod;

/** The cause is a conflict or an outage, so a new transaction may succeed. */
public class RetryableException extends AbortedException {
    /** Creates one, which lets a transaction with several attempts run again. The cause may be null. */
    public RetryableException(String message, Throwable cause) {
        super(message, 503, null, cause);
    }
}
