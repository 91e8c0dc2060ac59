package example.synod;

/** The base of Synod's errors. Only an {@link AbortedException} means that the transaction has no effect. */
public abstract class SynodException extends RuntimeException {
    private volatile int status;

    SynodException(String message, int status, Throwable cause) {
        super(message, cause);
        this.status = status;
    }

    /** Returns the HTTP status with which to report it. Once a step may have run, it is never 502, 503 or 504. */
    public int status() {
        return status;
    }

    /** Changes the status of an error that follows a step, so that no proxy runs the step again. */
    void afterStep() {
        if (isRepeatedByProxies(status)) status = 500;
    }

    static boolean isRepeatedByProxies(int status) {
        return status >= 502 && status <= 504;
    }
}
