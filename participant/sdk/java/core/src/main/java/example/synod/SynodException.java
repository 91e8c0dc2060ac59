package example.synod;

/** The base of Synod's errors. Only an {@link AbortedException} means that the transaction has no effect. */
public abstract class SynodException extends RuntimeException {
    private final int status;

    SynodException(String message, int status, Throwable cause) {
        super(message, cause);
        this.status = status;
    }

    /** Returns the HTTP status with which to report it. */
    public int status() {
        return status;
    }
}
