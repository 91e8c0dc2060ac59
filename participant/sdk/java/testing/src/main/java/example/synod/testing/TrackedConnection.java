package example.synod.testing;

import example.synod.RegisteredPool;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Locale;
import java.util.Set;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A pool's connection in test mode. It follows the transactions, so that a rollback undoes the recorded messages. */
final class TrackedConnection extends ConnectionProxy {
    private static final Set<String> IGNORED_WHILE_HELD = Set.of("commit", "rollback", "setAutoCommit", "close");

    private static final Pattern SAVEPOINT_SQL = Pattern.compile(
            "\\s*(?:SAVEPOINT|(?<rollback>ROLLBACK)(?:\\s+WORK|\\s+TRANSACTION)?\\s+TO(?:\\s+SAVEPOINT)?)"
                    + "\\s+[\"`]?(?<name>[^\\s\"`;]+)",
            Pattern.CASE_INSENSITIVE);

    final RegisteredPool pool;
    /** Set while an ORM is made to end its transaction, which must leave that of the test open. */
    boolean isHeld;

    /** The transaction's savepoints and the actions that undo its messages, the latest first. SQL's savepoints are names. */
    private final Deque<Object> undoLog = new ArrayDeque<>();

    TrackedConnection(RegisteredPool pool, Connection target) {
        super(target);
        this.pool = pool;
    }

    /** Returns the one behind a connection, or null if that is a mock or does not come from a registered pool. */
    static TrackedConnection find(Connection connection) throws SQLException {
        return connection.isWrapperFor(TrackedConnection.class) ? connection.unwrap(TrackedConnection.class) : null;
    }

    /** Runs an action if the transaction rolls back, or a savepoint that is open now. */
    void onRollback(Runnable undo) throws SQLException {
        if (!target.getAutoCommit()) undoLog.push(undo);
    }

    @Override
    Object intercept(Method method, Object[] arguments) throws Throwable {
        String name = method.getName();
        Object argument = arguments == null ? null : arguments[0];
        if (argument == TrackedConnection.class) return name.equals("unwrap") ? this : true;
        if (isHeld && IGNORED_WHILE_HELD.contains(name) && !(argument instanceof Savepoint)) return null;

        if (name.equals("commit") && hasFailedOnPostgres()) undoUpTo(null);

        Object result;
        try {
            result = forward(method, arguments);
        } catch (SQLException error) {
            if (name.equals("commit")) undoUpTo(null);
            throw error;
        }
        boolean hasCommitted = name.equals("commit") || (name.equals("setAutoCommit") && (boolean) argument);
        if (hasCommitted) undoLog.clear();
        if (name.equals("rollback") || name.equals("close")) undoUpTo(argument);
        if (result instanceof Savepoint) undoLog.push(result);
        if (result instanceof Statement) return track(result, method.getReturnType(), sqlOf(arguments));
        return result;
    }

    /** Returns whether an error has aborted a transaction with messages, whose commit then silently rolls back. */
    private boolean hasFailedOnPostgres() throws SQLException {
        boolean hasMessages = undoLog.stream().anyMatch(Runnable.class::isInstance);
        if (!hasMessages || !target.getMetaData().getDatabaseProductName().equals("PostgreSQL")) return false;
        try (Statement statement = target.createStatement()) {
            statement.execute("SELECT 1");
            return false;
        } catch (SQLException aborted) {
            return true;
        }
    }

    /** Wraps a statement to follow the savepoints in its SQL. {@code prepared} is null for a plain statement. */
    private Object track(Object statement, Class<?> type, String prepared) {
        if (prepared != null && !SAVEPOINT_SQL.matcher(prepared).lookingAt()) return statement;
        return Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {type}, (self, method, arguments) -> {
            if (method.getName().equals("equals")) return self == arguments[0];
            Object result = call(statement, method, arguments);
            String sql = prepared == null ? sqlOf(arguments) : prepared;
            if (method.getName().startsWith("execute") && sql != null) followSavepoint(sql);
            return result;
        });
    }

    private static String sqlOf(Object[] arguments) {
        return arguments != null && arguments[0] instanceof String sql ? sql : null;
    }

    private void followSavepoint(String sql) {
        Matcher matcher = SAVEPOINT_SQL.matcher(sql);
        if (!matcher.lookingAt()) return;
        String name = matcher.group("name").toLowerCase(Locale.ROOT);
        if (matcher.group("rollback") == null) undoLog.push(name);
        else if (undoLog.contains(name)) undoUpTo(name);
    }

    /** Undoes what followed a savepoint, or everything if that is null. */
    private void undoUpTo(Object savepoint) {
        while (!undoLog.isEmpty() && !undoLog.peek().equals(savepoint)) {
            if (undoLog.pop() instanceof Runnable undo) undo.run();
        }
    }
}
