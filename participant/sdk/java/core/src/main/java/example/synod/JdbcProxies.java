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
import java.sql.Statement;
import java.util.Set;

/** Proxies that intercept every statement of a connection. */
final class JdbcProxies {
    /** These lead back to their connection, and must not reveal the unguarded one. */
    private static final Set<Class<?>> CHILD_TYPES = Set.of(
            Statement.class, PreparedStatement.class, CallableStatement.class, ResultSet.class, DatabaseMetaData.class);

    private static final Set<String> ROW_WRITES = Set.of("insertRow", "updateRow", "deleteRow");

    /** Receives each call that runs or queues SQL, and each {@code close}. */
    @FunctionalInterface
    interface StatementExecutor {
        /**
         * Makes the call on the driver's object.
         *
         * @param sql the statement's text, or null for a batch of several texts and for a result set's write
         */
        Object execute(Object target, Method method, Object[] arguments, String sql) throws Throwable;
    }

    private JdbcProxies() {}

    static <T> T create(Class<T> type, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(JdbcProxies.class.getClassLoader(), new Class<?>[] {type}, handler));
    }

    /**
     * Wraps a method's result if it is a statement, a result set or metadata.
     *
     * @param parent the proxy on which the method was called
     * @param preparedSql the SQL that the method was given, or null
     */
    static Object wrapResult(
            Object result,
            Method creator,
            String preparedSql,
            Object parent,
            Connection connection,
            StatementExecutor executor) {
        if (result == null || !CHILD_TYPES.contains(creator.getReturnType())) return result;
        return create(creator.getReturnType(), (self, method, arguments) -> {
            String name = method.getName();
            if (name.equals("equals")) return self == arguments[0];
            if (name.equals("getConnection")) return connection;
            if (name.equals("getStatement") && parent instanceof Statement) return parent;
            if (unwrapsTo(self, method, arguments)) return self;
            boolean runsSql = name.startsWith("execute") || ROW_WRITES.contains(name);
            boolean queuesSql = name.equals("addBatch") && arguments != null;
            String sql = arguments != null && arguments[0] instanceof String text ? text : preparedSql;
            Object value = runsSql || queuesSql || name.equals("close")
                    ? executor.execute(result, method, arguments, sql)
                    : call(result, method, arguments);
            return wrapResult(value, method, null, self, connection, executor);
        });
    }

    /** Returns the SQL in a call of a connection's method, or null if that prepares no statement. */
    static String preparedSqlOf(Method method, Object[] arguments) {
        return method.getName().startsWith("prepare") ? (String) arguments[0] : null;
    }

    /** Returns whether this is a call of {@code unwrap} with a type that the proxy itself has. */
    static boolean unwrapsTo(Object proxy, Method method, Object[] arguments) {
        return method.getName().equals("unwrap") && ((Class<?>) arguments[0]).isInstance(proxy);
    }

    static Object call(Object target, Method method, Object[] arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
