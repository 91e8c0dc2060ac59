package example.synod.testing;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.concurrent.atomic.AtomicLong;

/** Shares the connection of a test's transaction. Its own transactions are savepoints there. */
final class NestedConnection extends ConnectionProxy {
    /** HSQLDB gives all savepoints without a name the same one. */
    private static final AtomicLong SAVEPOINT_COUNT = new AtomicLong();

    /** Where the open transaction began, or null with auto-commit. */
    private Savepoint savepoint;

    private boolean isClosed;

    NestedConnection(Connection target) {
        super(target);
    }

    @Override
    Object intercept(Method method, Object[] arguments) throws Throwable {
        return switch (method.getName()) {
            case "getAutoCommit" -> savepoint == null;
            case "isClosed" -> isClosed;
            default -> applyToSavepoint(method, arguments) ? null : forward(method, arguments);
        };
    }

    /** Runs a method that must not reach the test's transaction. Returns false for any other. */
    private boolean applyToSavepoint(Method method, Object[] arguments) throws SQLException {
        switch (method.getName()) {
            case "setAutoCommit" -> {
                if ((boolean) arguments[0]) savepoint = null;
                else if (savepoint == null) begin();
            }
            case "commit" -> {
                if (savepoint != null) begin();
            }
            case "rollback" -> {
                if (arguments != null) return false;
                rollBack();
            }
            case "close", "abort" -> {
                rollBack();
                savepoint = null;
                isClosed = true;
            }
            case "setReadOnly", "setTransactionIsolation" -> {}
            default -> {
                return false;
            }
        }
        return true;
    }

    private void begin() throws SQLException {
        savepoint = target.setSavepoint("synod_test_" + SAVEPOINT_COUNT.incrementAndGet());
    }

    private void rollBack() throws SQLException {
        if (savepoint == null) return;
        target.rollback(savepoint);
        // HSQLDB does not accept a savepoint twice.
        begin();
    }
}
