package example.synod;

/** The cause is a conflict or an outage, so a new transaction may succeed. */
public class RetryableException extends AbortedException {
    static final String OVERLOAD = "overload";

    /**
     * Creates one, which lets a transaction with several attempts run again. If a consumer throws it, also as the cause
     * of another exception, its message spends no attempt. The cause may be null.
     */
    public RetryableException(String message, Throwable cause) {
        this(message, null, cause);
    }

    RetryableException(String message, String reason, Throwable cause) {
        super(message, 503, reason, cause);
    }

    @Override
    SynodException withMessage(String message) {
        return new RetryableException(message, reason(), null);
    }
}
