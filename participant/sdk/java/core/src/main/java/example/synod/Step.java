package example.synod;

import java.time.Duration;
import javax.sql.DataSource;

/**
 * An operation that cannot be prepared. Exactly one of confirm and cancel follows a try, at least once, in a process
 * that runs workers. Both must be idempotent, and are retried without limit. The input and output are stored as JSON.
 *
 * @param <I> the input
 * @param <O> the output of the try
 */
public interface Step<I, O> {
    /** A phase of a step. */
    enum Phase {
        TRY,
        CONFIRM,
        CANCEL
    }

    /**
     * Identifies a try, confirm or cancel to its provider.
     *
     * @param id the same in all three phases
     * @param idempotencyKey differs between the phases, and is the same in every delivery of one
     */
    record Context(String id, String idempotencyKey) {}

    /**
     * Runs a step's try in the thread's transaction. If it fails, the transaction cannot commit.
     *
     * @param <I> the input
     * @param <O> the output of the try
     */
    @FunctionalInterface
    interface Runner<I, O> {
        /** Returns the try's result, or throws its exception. */
        O run(I input);
    }

    /**
     * Reserves the effect, or in a saga step performs it. It runs {@linkplain Synod#outside outside} the transaction,
     * so its SQL and its requests commit on their own.
     */
    O onTry(Context step, I input);

    /** Runs after the commit. A saga step has none. */
    default void onConfirm(Context step, I input, O output) {}

    /** Undoes the try, and must also succeed if that had no effect. */
    void onCancel(Context step, I input);

    /** Returns the registered pool of the database that records the step, or null if the agent has only one. */
    default DataSource database() {
        return null;
    }

    /** Returns how many confirms and cancels run at once in this process. */
    default int concurrency() {
        return 4;
    }

    /** Returns how long a confirm or cancel may run before it is repeated, or null for the default of 45 s. */
    default Duration timeout() {
        return null;
    }
}
