package example.synod;

import java.lang.System.Logger.Level;
import java.util.HexFormat;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.Stream;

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

    /**
     * Returns the {@link #status} of the outermost of Synod's errors among an exception and its causes, or 500 if there
     * is none. Use {@link Transaction#outcome} to find out whether the transaction has committed.
     */
    public static int statusOf(Throwable error) {
        return within(error).findFirst().map(SynodException::status).orElse(500);
    }

    /**
     * Returns what to report to a request that has carried no transaction, and so may come from anybody. The result has
     * the same status, and only a reference as its message. This error is logged with that reference.
     */
    public SynodException conceal() {
        String message = "the request failed; reference "
                + HexFormat.of().toHexDigits(ThreadLocalRandom.current().nextLong());
        Synod.LOG.log(Level.ERROR, message, this);
        SynodException concealed = withMessage(message);
        concealed.status = status;
        return concealed;
    }

    /** Returns an error of the same kind, which has no cause. */
    abstract SynodException withMessage(String message);

    /** Changes the statuses within an error that follows a step, so that no proxy runs the step again. */
    static void afterStep(Throwable error) {
        within(error).filter(own -> isRepeatedByProxies(own.status)).forEach(own -> own.status = 500);
    }

    /** Returns whether an error reports a transaction that has committed, or may have. */
    static boolean suggestsCommit(Throwable error) {
        return error instanceof InDoubtException || error instanceof AfterCommitException;
    }

    static boolean isRepeatedByProxies(int status) {
        return status >= 502 && status <= 504;
    }

    /** Returns whether an exception may get its status from one of Synod's errors: a cause, or a suppressed one. */
    static boolean isWithin(Throwable error) {
        return Channel.causesOf(error)
                .flatMap(cause -> Stream.concat(Stream.of(cause), Stream.of(cause.getSuppressed())))
                .anyMatch(SynodException.class::isInstance);
    }

    private static Stream<SynodException> within(Throwable error) {
        return Channel.causesOf(error).filter(SynodException.class::isInstance).map(SynodException.class::cast);
    }
}
