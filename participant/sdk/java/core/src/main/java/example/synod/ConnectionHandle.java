package example.synod;

import example.synod.SchemaSelector.Selection;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;

/**
 * Implements {@link EnlistedConnection} on a {@link Branch}. Settings and {@code close} affect only the handle, so a
 * framework's cleanup succeeds even after the scope.
 */
final class ConnectionHandle implements InvocationHandler {
    /**
     * The methods that need no branch. Others may begin a transaction or a savepoint, which must follow the
     * {@code begin} script.
     */
    private static final Set<String> INQUIRIES =
            Set.of("getTransactionIsolation", "getHoldability", "getNetworkTimeout", "isValid", "isWrapperFor");

    final EnlistedConnection proxy = JdbcProxies.create(EnlistedConnection.class, this);
    private final Scope scope;
    private final RegisteredPool pool;
    private final List<Work<?, ?>> checks = new ArrayList<>();
    /** For each savepoint, the number of statements that other handles had run on the branch before it. */
    private final Map<Savepoint, Long> savepoints = new IdentityHashMap<>();
    /**
     * A callback may open a second handle while a framework is committing the first. This is that commit, or null. A
     * call of {@code commit} on the second handle must not be mistaken for the framework's.
     */
    private final Runnable foreignCommit;
    /** Serves lazy loading in a framework's after-commit callbacks, when the branch has ended. */
    private Connection afterCommitConnection;

    private SchemaSelector afterCommitSchemas;

    private Selection selection = Selection.DEFAULT;
    private long statementCount;
    private boolean isClosed;
    private boolean autoCommit = true;
    private boolean readOnly;
    private int isolation = Branch.DEFAULT_ISOLATION;

    ConnectionHandle(Scope scope, RegisteredPool pool) {
        this.scope = scope;
        this.pool = pool;
        boolean isOnlyHandle = scope.handleCounts.merge(pool, 1, Integer::sum) == 1;
        this.foreignCommit = isOnlyHandle ? null : scope.onLocalCommit;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] arguments) throws Throwable {
        return switch (method.getName()) {
            case "equals" -> self == arguments[0];
            case "hashCode" -> hashCode();
            case "toString" -> "an enlisted connection of " + pool;
            case "pool" -> pool;
            case "isClosed" -> isClosed;
            case "getAutoCommit" -> autoCommit;
            case "isReadOnly" -> readOnly;
            case "getWarnings", "clearWarnings" -> null;
            default -> applyToHandle(method, arguments) ? null : forward(method, arguments);
        };
    }

    /** Runs a method that must not reach the driver. Returns false for any other. */
    private boolean applyToHandle(Method method, Object[] arguments) throws SQLException {
        switch (method.getName()) {
            case "beforeEachStatement" -> checks.add((Work<?, ?>) arguments[0]);
            case "setAutoCommit" -> autoCommit = (boolean) arguments[0];
            case "setReadOnly" -> readOnly = (boolean) arguments[0];
            case "setTransactionIsolation" -> isolation = (int) arguments[0];
            case "setCatalog" -> selection = new Selection((String) arguments[0], selection.schema());
            case "setSchema" -> selection = new Selection(selection.catalog(), (String) arguments[0]);
            case "close" -> close();
            case "commit" -> commit();
            case "abort" -> scope.reject("the work aborted an enlisted connection; throw an exception instead");
            case "rollback" -> {
                if (arguments == null) rollback();
                else rollbackTo((Savepoint) arguments[0]);
            }
            default -> {
                return false;
            }
        }
        return true;
    }

    private void close() throws SQLException {
        if (isClosed) return;
        scope.handleCounts.merge(pool, -1, Integer::sum);
        isClosed = true;
        try (Connection borrowed = afterCommitConnection) {
            if (borrowed != null) afterCommitSchemas.restore();
        }
    }

    private void commit() {
        if (readOnly) scope.checkOpen();
        boolean isFrameworkCommit = scope.onLocalCommit != null && scope.onLocalCommit != foreignCommit;
        if (isFrameworkCommit) {
            scope.uncommittedHandles.remove(this);
            scope.onLocalCommit.run();
        } else if (!hasOnlyRead()) {
            throw scope.reject(
                    "the work called commit on an enlisted connection, which Synod commits when the work returns; "
                            + "remove the local transaction, or use Synod.outside for work that must commit alone");
        }
    }

    private void rollback() {
        if (hasOnlyRead()) return;
        scope.reject(
                "a local transaction has rolled back, so the global one cannot commit; "
                        + "use a savepoint to undo only a part of the work"
                        + "; see https://synod.example/blob/main/coordinator/docs/develop/java/mistakes.md#catching-the-exception-of-a-transactional-method");
    }

    private boolean hasOnlyRead() {
        return readOnly && statementCount == 0;
    }

    private void rollbackTo(Savepoint savepoint) throws SQLException {
        Branch branch = scope.branchOf(pool);
        if (!Objects.equals(savepoints.get(savepoint), statementsOfOthers(branch))) {
            throw scope.reject("a rollback to a savepoint would undo the statements of another enlisted connection; "
                    + "use one connection from the savepoint until its rollback");
        }
        branch.rollbackTo(savepoint);
        scope.savepoints.onRollback(branch, savepoint);
    }

    private long statementsOfOthers(Branch branch) {
        return branch.statementCount - statementCount;
    }

    private Object forward(Method method, Object[] arguments) throws Throwable {
        String name = method.getName();
        if (isClosed) throw new SQLException("the connection is closed");
        if (name.equals("getTransactionIsolation") && isolation != Branch.DEFAULT_ISOLATION) return isolation;
        if (name.equals("isWrapperFor") && ((Class<?>) arguments[0]).isInstance(proxy)) return true;
        if (JdbcProxies.unwrapsTo(proxy, method, arguments)) return proxy;
        if (scope.isInCommitCallbacks()) {
            if (afterCommitConnection == null) {
                afterCommitConnection = LocalConnection.guard(pool, pool.borrowAlone());
                afterCommitSchemas = new SchemaSelector(afterCommitConnection);
            }
            afterCommitSchemas.select(selection);
            return JdbcProxies.call(afterCommitConnection, method, arguments);
        }

        Branch branch = scope.branchOf(pool);
        if (name.startsWith("prepare")) rejectRawTransaction(arguments[0]);
        if (INQUIRIES.contains(name)) return JdbcProxies.call(branch.borrow(), method, arguments);
        // A read-only handle enlists too, so that the agent checks whether it could miss the transaction's writes.
        Connection connection = branch.enlist(isolation);
        branch.select(selection);
        Object result = JdbcProxies.call(connection, method, arguments);
        if (result instanceof Statement statement) branch.track(statement);
        if (result instanceof Savepoint savepoint) {
            savepoints.put(savepoint, statementsOfOthers(branch));
            scope.savepoints.onSet(branch, savepoint);
        }
        if (name.equals("releaseSavepoint")) scope.savepoints.onRelease(branch, arguments[0]);
        String sql = JdbcProxies.preparedSqlOf(method, arguments);
        return JdbcProxies.wrapResult(result, method, sql, proxy, proxy, this::execute);
    }

    private Object execute(Object target, Method method, Object[] arguments, String sql) throws Throwable {
        if (method.getName().equals("close")) {
            closeResults((AutoCloseable) target);
            return null;
        }

        // A read-only handle shares the scope's branch, in which the server would accept the write.
        boolean isWrite =
                method.getName().endsWith("Update") || method.getName().endsWith("Batch");
        if (readOnly && isWrite) throw new SQLException("the connection is read-only", "25006");
        Branch branch = scope.branchOf(pool);
        if (arguments != null) rejectRawTransaction(arguments[0]);
        for (Work<?, ?> check : checks) check.run();
        scope.synod.framework.beforeStatement(scope, () -> Sql.mayWrite(sql));
        // This renews the network timeout.
        branch.borrow();
        if (target instanceof Statement statement) Branch.drain(statement);
        scope.enlistments.beforeStatement(branch);
        branch.select(selection);
        scope.savepoints.beforeStatement(branch, sql);
        if (!readOnly) {
            statementCount++;
            branch.statementCount++;
            if (!autoCommit) scope.uncommittedHandles.add(this);
        }
        Object result;
        try {
            result = JdbcProxies.call(target, method, arguments);
        } catch (SQLException error) {
            scope.databaseErrors.remember(sql, error);
            throw error;
        }
        scope.savepoints.afterStatement(branch, sql);
        // Only the result of `execute` shows whether its statement has written.
        boolean hasUpdateCount = Boolean.FALSE.equals(result);
        if (readOnly && hasUpdateCount && ((Statement) target).getUpdateCount() > 0) {
            throw scope.reject("a statement has written on a read-only connection; remove readOnly, or the write");
        }
        return result;
    }

    private void rejectRawTransaction(Object sql) {
        if (!(sql instanceof String text)) return;
        // The database keeps such SQL from committing a real branch, but not a local transaction of the test mode.
        if (scope.standIn() != null && Sql.endsTransaction(text)) {
            throw scope.reject("the work ended its transaction with SQL on an enlisted connection; "
                    + "remove the statement, since Synod commits when the work returns");
        }
        if (Sql.beginsTransaction(text)) {
            throw scope.reject("the work began a transaction with SQL on an enlisted connection, "
                    + "where Synod cannot track it; use a savepoint to undo only a part of the work");
        }
    }

    /** Closing a statement or a result set may reveal the statement's error, which libraries then ignore. */
    private void closeResults(AutoCloseable target) throws Exception {
        try (target) {
            if (target instanceof Statement statement && scope.isOpen()) Branch.drain(statement);
        } catch (SQLException error) {
            scope.fail(new AbortedException(
                    "a statement failed when it was closed: " + error.getMessage(), 500, null, error));
            throw error;
        }
    }
}
