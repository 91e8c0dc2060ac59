package example.synod.testing;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;

/**
 * The local transaction that stands for a branch. Like a prepared one, it stays open when the SDK releases the
 * connection, until the outcome is known.
 */
final class LocalBranch extends ConnectionProxy {
    private static final Set<String> SERVER_PRODUCTS = Set.of("PostgreSQL", "MySQL", "MariaDB");

    private final String product;
    private final boolean isSavepoint;
    private final boolean autoCommit;
    /** Null unless the branch has changed the level. */
    private Integer poolIsolation;

    private boolean hasRolledBack;

    LocalBranch(Connection target, boolean isSavepoint) throws SQLException {
        super(target);
        this.isSavepoint = isSavepoint;
        try {
            product = target.getMetaData().getDatabaseProductName();
            autoCommit = target.getAutoCommit();
            target.setAutoCommit(false);
        } catch (SQLException error) {
            target.close();
            throw error;
        }
    }

    void complete(boolean commits) throws SQLException {
        try (target) {
            if (commits) target.commit();
            else target.rollback();
            target.setAutoCommit(autoCommit);
            if (poolIsolation != null) target.setTransactionIsolation(poolIsolation);
        }
    }

    @Override
    Object intercept(Method method, Object[] arguments) throws Throwable {
        switch (method.getName()) {
            case "commit" -> check();
            case "setTransactionIsolation" -> setIsolation((int) arguments[0]);
            case "rollback" -> {
                hasRolledBack |= arguments == null;
                forward(method, arguments);
            }
            // The timeout ends a statement that is still blocked after the deadline. Embedded databases have none.
            case "getNetworkTimeout", "setNetworkTimeout" -> {
                return SERVER_PRODUCTS.contains(product) ? forward(method, arguments) : 0;
            }
            case "setAutoCommit", "close", "abort" -> {}
            default -> {
                return forward(method, arguments);
            }
        }
        return null;
    }

    /** Fails as PostgreSQL's prepare would, after an error that the work has ignored or for a deferred constraint. */
    private void check() throws SQLException {
        if (hasRolledBack || !product.equals("PostgreSQL")) return;
        try (Statement statement = target.createStatement()) {
            // In a savepoint, the setting would also apply to the rest of the test.
            statement.execute(isSavepoint ? "SELECT 1" : "SET CONSTRAINTS ALL IMMEDIATE");
        }
    }

    /** A second call restores the pool's level, which must wait until the transaction has ended. */
    private void setIsolation(int level) throws SQLException {
        if (poolIsolation != null) return;
        poolIsolation = target.getTransactionIsolation();
        target.setTransactionIsolation(level);
    }
}
