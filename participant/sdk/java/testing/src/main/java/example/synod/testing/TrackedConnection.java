package example.synod.testing;

import example.synod.RegisteredPool;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Set;

/** A pool's connection in test mode. It follows the transactions, so that a rollback undoes the recorded messages. */
final class TrackedConnection extends ConnectionProxy {
    private static final Set<String> IGNORED_WHILE_HELD = Set.of("commit", "rollback", "setAutoCommit", "close");

    final RegisteredPool pool;
    /** Set while an ORM is made to end its transaction, which must leave that of the test open. */
    boolean isHeld;

    /** The transaction's savepoints and the actions that undo its messages, the latest first. */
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
        return result;
    }

    /** Undoes what followed a savepoint, or everything if that is null. */
    private void undoUpTo(Object savepoint) {
        while (!undoLog.isEmpty() && undoLog.peek() != savepoint) {
            if (undoLog.pop() instanceof Runnable undo) undo.run();
        }
    }
}
