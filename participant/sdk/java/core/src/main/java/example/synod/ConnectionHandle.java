package example.synod;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.CallableStatement;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.Set;

/** What the application gets for a {@link Branch}. A framework's cleanup succeeds even after the scope. */
final class ConnectionHandle implements InvocationHandler {
    /** Anything else may begin a transaction or a savepoint, which must not precede the {@code begin} script. */
    private static final Set<String> INQUIRIES =
            Set.of("getTransactionIsolation", "getHoldability", "getNetworkTimeout", "isValid", "isWrapperFor");
    /** These lead back to their connection. Spring closes that with a stream, which would return the branch to its pool. */
    private static final Set<Class<?>> CHILDREN = Set.of(
            Statement.class, PreparedStatement.class, CallableStatement.class, ResultSet.class, DatabaseMetaData.class);

    final Connection proxy = (Connection) proxy(Connection.class, this);
    private final Scope scope;
    private final EnlistingDataSource source;
    /** The framework's commit during which this was opened beside its own connection, and which is therefore not its own. */
    private final Runnable foreignCommit;
    /** For a framework's callbacks after an early commit, which may load more. */
    private Connection local;

    private boolean isClosed;
    private boolean autoCommit = true;
    private boolean readOnly;
    private int isolation = Branch.DEFAULT_ISOLATION;

    ConnectionHandle(Scope scope, EnlistingDataSource source) {
        this.scope = scope;
        this.source = source;
        this.foreignCommit = scope.handleCounts.merge(source, 1, Integer::sum) > 1 ? scope.onLocalCommit : null;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] arguments) throws Throwable {
        switch (method.getName()) {
            case "equals" -> {
                return self == arguments[0];
            }
            case "hashCode" -> {
                return hashCode();
            }
            case "toString" -> {
                return "a connection in a Synod transaction";
            }
            case "isClosed" -> {
                return isClosed;
            }
            case "getAutoCommit" -> {
                return autoCommit;
            }
            case "isReadOnly" -> {
                return readOnly;
            }
            case "getWarnings", "clearWarnings" -> {}
            case "close" -> close();
            case "setAutoCommit" -> autoCommit = (boolean) arguments[0];
            case "setReadOnly" -> readOnly = (boolean) arguments[0];
            case "setTransactionIsolation" -> isolation = (int) arguments[0];
            case "commit" -> commit();
            case "abort" -> scope.fail(new UsageException("the work aborted its connection"));
            default -> {
                if (!method.getName().equals("rollback") || arguments != null) return forward(method, arguments);
                if (readOnly && scope.isOpen()) scope.branchOf(source).endReadOnly();
                else
                    scope.fail(
                            new UsageException("a local transaction has rolled back, so the global one cannot commit"));
            }
        }
        return null;
    }

    private void close() throws SQLException {
        if (!isClosed) scope.handleCounts.merge(source, -1, Integer::sum);
        isClosed = true;
        if (local != null) local.close();
    }

    private void commit() throws SQLException {
        boolean wasReadOnly = readOnly && scope.branchOf(source).endReadOnly();
        if (scope.onLocalCommit != null && scope.onLocalCommit != foreignCommit) {
            scope.onLocalCommit.run();
        } else if (!wasReadOnly) {
            UsageException error = new UsageException("Synod commits an enlisted connection, when the work returns");
            scope.fail(error);
            throw error;
        }
    }

    private Object forward(Method method, Object[] arguments) throws Throwable {
        String name = method.getName();
        if (isClosed) throw new SQLException("the connection is closed");
        if (name.equals("getTransactionIsolation") && isolation != Branch.DEFAULT_ISOLATION) return isolation;
        if (name.equals("unwrap") && ((Class<?>) arguments[0]).isInstance(proxy)) return proxy;
        if (scope.isInCommitCallbacks()) {
            if (local == null) local = source.pool.getConnection();
            return call(local, method, arguments);
        }
        Branch branch = scope.branchOf(source);
        if (INQUIRIES.contains(name)) return call(branch.borrow(), method, arguments);
        Object result = call(readOnly ? branch.read(isolation) : branch.enlist(isolation), method, arguments);
        if (result instanceof Statement statement) branch.track(statement);
        return guard(result, method, null);
    }

    private Object guard(Object target, Method creator, Object parent) {
        if (target == null || !CHILDREN.contains(creator.getReturnType())) return target;
        return proxy(creator.getReturnType(), (self, method, arguments) -> {
            String name = method.getName();
            if (name.equals("equals")) return self == arguments[0];
            if (name.equals("getConnection")) return proxy;
            if (name.equals("getStatement") && parent instanceof Statement) return parent;
            if (name.startsWith("execute")) {
                // An enlisted branch is not read-only.
                if (readOnly && (name.endsWith("Update") || name.endsWith("Batch"))) {
                    throw new SQLException("the connection is read-only", "25006");
                }
                scope.branchOf(source).borrow();
            }
            return guard(call(target, method, arguments), method, self);
        });
    }

    private static Object proxy(Class<?> type, InvocationHandler handler) {
        return Proxy.newProxyInstance(ConnectionHandle.class.getClassLoader(), new Class<?>[] {type}, handler);
    }

    private static Object call(Object target, Method method, Object[] arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
