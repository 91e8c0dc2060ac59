package example.synod;

import java.lang.System.Logger.Level;
import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTimeoutException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.OptionalLong;
import java.util.Set;

/** Guards a connection that was borrowed outside a scope, and therefore commits on its own. */
final class LocalConnection implements InvocationHandler {
    /** How long before a suspended scope's deadline a statement is cancelled, so that the cancel arrives in time. */
    private static final long CANCEL_MARGIN_MS = 2_000;

    /** Limits the memory for {@link #unexamined}. */
    private static final int MAX_UNEXAMINED = 256;

    final RegisteredPool pool;
    private final Connection connection;
    private boolean hasRejectedStatement;
    /** Whether the application has turned autocommit off. If that is the pool's default, only a write counts. */
    private boolean isExplicit;
    /** Whether the open transaction is known to be explicit, or to have written. */
    private boolean isSignificant;
    /** Its other statements. Examining SQL takes time, so that waits until a scope begins. */
    private final List<String> unexamined = new ArrayList<>(0);
    /** The thread that has last used the open local transaction, or null if there is none. */
    private volatile Thread transactionUser;

    /** Tells the connection's transactions apart. Only the thread that uses the connection writes it. */
    private volatile long endedCount;

    /** A local transaction of this connection, as a task on another thread sees it. */
    record OpenTransaction(LocalConnection connection, long number) {
        boolean isOpen() {
            return connection.endedCount == number && connection.hasTransactionOf(connection.transactionUser);
        }
    }

    private LocalConnection(RegisteredPool pool, Connection connection) {
        this.pool = pool;
        this.connection = connection;
    }

    static Connection guard(RegisteredPool pool, Connection connection) {
        return JdbcProxies.create(Connection.class, new LocalConnection(pool, connection));
    }

    /** Returns the connection behind a result of {@link #guard}, and any other as it is. */
    static Connection originalOf(Connection connection) {
        boolean isProxy = Proxy.isProxyClass(connection.getClass());
        return isProxy && Proxy.getInvocationHandler(connection) instanceof LocalConnection guard
                ? guard.connection
                : connection;
    }

    @Override
    public Object invoke(Object self, Method method, Object[] arguments) throws Throwable {
        if (method.getName().equals("equals")) return self == arguments[0];
        if (JdbcProxies.unwrapsTo(self, method, arguments)) return self;
        followCall(method.getName(), arguments);
        if (method.getName().equals("close") && hasRejectedStatement && !connection.isClosed()) {
            destroy();
            return null;
        }
        // The driver's own interfaces can write too, as with COPY.
        if (method.getName().equals("unwrap")) rejectInScope();
        Object result = JdbcProxies.call(connection, method, arguments);
        String sql = JdbcProxies.preparedSqlOf(method, arguments);
        return JdbcProxies.wrapResult(result, method, sql, self, (Connection) self, this::execute);
    }

    /** Returns whether the open transaction is explicit, or has written. */
    boolean isSignificant() {
        isSignificant = isSignificant || unexamined.stream().anyMatch(Sql::mayWrite);
        unexamined.clear();
        return isSignificant;
    }

    /** Returns whether a transaction has ended on this connection since it was borrowed. */
    boolean hasEndedTransaction() {
        return endedCount > 0;
    }

    OpenTransaction currentTransaction() {
        return new OpenTransaction(this, endedCount);
    }

    boolean hasTransactionOf(Thread thread) {
        try {
            return transactionUser == thread && !connection.isClosed();
        } catch (SQLException broken) {
            return false;
        }
    }

    private void followCall(String name, Object[] arguments) {
        switch (name) {
            case "commit", "close", "abort" -> endTransaction();
            case "rollback" -> {
                if (arguments == null) endTransaction();
            }
            case "setAutoCommit" -> {
                isExplicit = !(boolean) arguments[0];
                if (isExplicit) useTransaction(true);
                else endTransaction();
            }
            default -> {}
        }
    }

    private void followStatement(String sql) throws SQLException {
        if (sql != null && Sql.controlsTransaction(sql)) {
            if (Sql.beginsTransaction(sql)) useTransaction(true);
            else endTransaction();
        } else if (transactionUser != null || isExplicit || !connection.getAutoCommit()) {
            useTransaction(isExplicit);
            if (unexamined.size() == MAX_UNEXAMINED) isSignificant();
            if (!isSignificant) unexamined.add(sql);
        }
    }

    private void useTransaction(boolean hasExplicitBegin) {
        isSignificant |= hasExplicitBegin;
        if (transactionUser == Thread.currentThread()) return;
        transactionUser = Thread.currentThread();
        Set<LocalConnection> used = ThreadState.get().localTransactions;
        // Another thread may have ended these.
        used.removeIf(other -> other.transactionUser != transactionUser);
        used.add(this);
    }

    private void endTransaction() {
        if (transactionUser == null) return;
        endedCount++;
        transactionUser = null;
        isSignificant = false;
        unexamined.clear();
        ThreadState.get().localTransactions.remove(this);
    }

    private Object execute(Object target, Method method, Object[] arguments, String sql) throws Throwable {
        if (method.getName().equals("close")) return JdbcProxies.call(target, method, arguments);
        rejectInScope();
        followStatement(sql);
        OptionalLong remainingMs = ThreadState.get()
                .suspendedHolders(pool)
                .mapToLong(Scope::remainingMs)
                .filter(remaining -> remaining > 0)
                .min();
        if (remainingMs.isEmpty() || !(target instanceof Statement statement)) {
            return JdbcProxies.call(target, method, arguments);
        }

        // The statement may wait for a row that this thread's own branch has locked. The deadline would release that
        // lock, and the statement would then commit.
        long marginMs = Math.min(remainingMs.getAsLong() / 2, CANCEL_MARGIN_MS);
        StatementTimeout timeout = new StatementTimeout(statement, remainingMs.getAsLong() - marginMs);
        try {
            return JdbcProxies.call(statement, method, arguments);
        } catch (SQLException error) {
            if (!timeout.hasFired()) throw error;
            String message = "a statement outside the transaction was cancelled because the deadline is near; "
                    + "if it needs a row that the transaction has locked, run it inside the transaction or afterwards";
            throw new SQLTimeoutException(message, error);
        } finally {
            timeout.stop();
        }
    }

    /** A rejected statement may have been the ROLLBACK of a transaction that the pool does not know about. */
    private void destroy() {
        try (connection) {
            pool.adapter.destroy(connection);
        } catch (SQLException | RuntimeException error) {
            Synod.LOG.log(Level.DEBUG, "cannot close a connection", error);
        }
    }

    private void rejectInScope() {
        Scope scope = Scope.current();
        if (scope != null) {
            hasRejectedStatement = true;
            throw scope.reject(
                    "a transaction or handler used a connection of " + pool + " that was borrowed outside it; "
                            + "enlist the pool in the work, or use Synod.outside for work that must commit alone");
        }
        ThreadState.get().checkNoSubmitter(pool);
    }
}
