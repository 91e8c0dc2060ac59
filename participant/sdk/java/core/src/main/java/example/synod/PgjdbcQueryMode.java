package example.synod;

import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;

/**
 * Makes pgjdbc send a script as one query, as the drivers of the other SDKs do.
 *
 * <p>By default it splits a script, and has the server parse, bind, describe and execute each statement separately. That
 * has the same effect, but costs more CPU time. The driver's option {@code preferQueryMode} would also change how the
 * application's statements are sent, so it is set for the script alone.
 */
final class PgjdbcQueryMode {
    /** Null without pgjdbc, which is no dependency, or before its release 42.7.2. */
    private static final PgjdbcQueryMode DRIVER = find();

    private final Class<?> connectionType = Class.forName("org.postgresql.core.BaseConnection");
    private final Class<?> modeType = Class.forName("org.postgresql.jdbc.PreferQueryMode");
    private final Object simpleMode = modeType.getField("SIMPLE").get(null);
    private final Method getExecutor = connectionType.getMethod("getQueryExecutor");
    private final Method getMode = getExecutor.getReturnType().getMethod("getPreferQueryMode");
    private final Method setMode = getExecutor.getReturnType().getMethod("setPreferQueryMode", modeType);

    private PgjdbcQueryMode() throws ReflectiveOperationException {}

    /** Runs a script in the simple query mode, or in the connection's own mode if that cannot be changed. */
    static String runSimply(Connection connection, Work<String, SQLException> script) throws SQLException {
        Object executor = DRIVER == null ? null : DRIVER.executorOf(connection);
        if (executor == null) return script.run();
        Object ownMode = invoke(DRIVER.getMode, executor);
        invoke(DRIVER.setMode, executor, DRIVER.simpleMode);
        try {
            return script.run();
        } finally {
            invoke(DRIVER.setMode, executor, ownMode);
        }
    }

    private static PgjdbcQueryMode find() {
        try {
            return new PgjdbcQueryMode();
        } catch (ReflectiveOperationException otherDriver) {
            return null;
        }
    }

    /** Returns null if the connection is another driver's, or if a proxy hides the driver's. */
    private Object executorOf(Connection connection) {
        try {
            return connection.isWrapperFor(connectionType)
                    ? invoke(getExecutor, connection.unwrap(connectionType))
                    : null;
        } catch (SQLException | RuntimeException hidden) {
            return null;
        }
    }

    private static Object invoke(Method method, Object target, Object... arguments) throws SQLException {
        try {
            return method.invoke(target, arguments);
        } catch (ReflectiveOperationException error) {
            throw new SQLException("cannot call " + method, error);
        }
    }
}
