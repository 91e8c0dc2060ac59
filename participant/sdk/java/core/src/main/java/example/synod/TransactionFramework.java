package example.synod;

import java.util.function.BooleanSupplier;

/**
 * The interface for a database library that binds connections and local transactions to the thread, as Spring does.
 * Each method runs on the scope's thread. The defaults describe plain JDBC.
 *
 * <p>The library's own commits must run in {@link Scope#commitLocally}, and its after-commit hooks in
 * {@link Scope#afterOutcome}.
 */
public interface TransactionFramework {
    /** Returns whether {@link RegisteredPool#getConnection()} enlists inside a scope, instead of failing. */
    default boolean enlistsAutomatically() {
        return false;
    }

    /**
     * Runs before each use of the thread's scope, also while that is suspended, so it must be fast. It may
     * {@linkplain Scope#suspend suspend} or resume the scope, if the library has done so with its local transaction
     * unnoticed.
     */
    default void detectSuspension() {}

    /**
     * Returns whether the connection that the library is requesting must commit on its own, although a scope is open.
     */
    default boolean needsLocalConnection() {
        return false;
    }

    /**
     * Runs before a transaction's first attempt, and returns false if the thread has state that a retry would not
     * restore.
     */
    default boolean allowsRetry() {
        return true;
    }

    /** Runs before a scope opens. It throws if the thread has a local transaction. */
    default void beforeScope() {}

    /** Runs when a scope has become the thread's current one. It must not throw. */
    default void beforeWork(Scope scope) {}

    /**
     * Runs when the work has returned or thrown. It rolls back local transactions that are still open, and then fails
     * the scope.
     */
    default void afterWork(Scope scope) {}

    /**
     * Runs before each statement on an enlisted connection. It may {@linkplain Scope#reject reject} the statement.
     *
     * @param mayWrite examines the statement's SQL
     */
    default void beforeStatement(Scope scope, BooleanSupplier mayWrite) {}

    /** Runs when the work sets a savepoint. The result runs after each rollback to it, and drops the hooks since. */
    default Runnable onSavepoint() {
        return () -> {};
    }

    /** Runs before a scope that may write commits or votes. It throws if the library has changes that would be lost. */
    default void beforePrepare(Scope scope) {}

    /** Runs after a scope has ended, and before its hooks. */
    default void afterScope(boolean hasFailed) {}

    /**
     * Unbinds the thread's connections and local transactions until the result is run. It runs for {@link Synod#outside},
     * and for a scope in a {@linkplain Scope#setInLocalCallbacks local transaction's callback}.
     */
    default Runnable suspend() {
        return () -> {};
    }
}
