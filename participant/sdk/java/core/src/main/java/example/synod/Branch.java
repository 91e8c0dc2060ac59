package example.synod;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BooleanSupplier;

/** A scope's connection from one pool. It is borrowed and enlisted as late as possible. */
final class Branch {
    static final int DEFAULT_ISOLATION = -1;
    /**
     * How long to wait for a rollback, or beyond the deadline for the server's own error. After that the connection is
     * destroyed.
     */
    private static final int ROLLBACK_WAIT_MS = 500;

    private enum State {
        IDLE,
        ENLISTED,
        /** The end script has succeeded. */
        ENDED
    }

    final RegisteredPool pool;
    private final Scope scope;
    /** Closed before the {@code end} script, because an open result would block it. */
    private final List<Statement> statements = new ArrayList<>();

    /** The number of statements that may have written, through any handle. */
    long statementCount;
    /** Whether the application has started a statement, which may have taken a snapshot. */
    boolean hasStatements;
    /** The agent's name for the database, once the branch is enlisted. */
    String database;
    /** The proof that the end script has run, or null. */
    String receipt;

    /** Keeps {@link #abandon} and {@link #release} apart, which run on different threads. */
    private final ReentrantLock releasing = new ReentrantLock();

    private boolean isAbandoned;
    private SlotQueue.Slot slot;
    private volatile Connection connection;
    private SchemaSelector schemas;
    private State state = State.IDLE;
    /** Null until the branch is enlisted. */
    private ScriptRunner runner;

    private List<String> endScript;

    private int isolation = DEFAULT_ISOLATION;
    // The connection's original settings, which are restored when it returns to the pool.
    private boolean autoCommit;
    private boolean readOnly;
    private int networkTimeoutMs;
    private int poolIsolation = DEFAULT_ISOLATION;

    Branch(Scope scope, RegisteredPool pool) {
        this.scope = scope;
        this.pool = pool;
    }

    /** Returns the connection, on which no statement outlasts the deadline even if the server stops responding. */
    Connection borrow() throws SQLException {
        if (connection == null) scope.reportingStall(this::acquire);
        long limitMs = Math.min(Math.max(scope.remainingMs(), 0) + ROLLBACK_WAIT_MS, Integer.MAX_VALUE);
        connection.setNetworkTimeout(
                Runnable::run, (int) (networkTimeoutMs > 0 ? Math.min(networkTimeoutMs, limitMs) : limitMs));
        return connection;
    }

    boolean holdsConnection() {
        return connection != null;
    }

    boolean isEnlisted() {
        return runner != null;
    }

    private Connection acquire() throws SQLException {
        PoolWait wait = new PoolWait(scope, pool);
        try {
            slot = wait.acquireSlot();
        } catch (AbortedException error) {
            scope.failToGetSlot(error);
            throw error;
        }
        long timeoutMs = scope.remainingMs();
        try {
            connection = scope.checkOut(pool, wait);
            scope.mayBlockOthers = true;
            schemas = new SchemaSelector(connection);
            autoCommit = connection.getAutoCommit();
            networkTimeoutMs = connection.getNetworkTimeout();
            if (scope.standIn() == null) pool.checkDriver(connection);
            return connection;
        } catch (SQLException | RuntimeException error) {
            scope.failToEnlist(error, timeoutMs);
            throw error;
        }
    }

    /** Returns the connection, after running the {@code begin} script on it if that has not happened yet. */
    Connection enlist(int level) throws SQLException {
        if (state == State.ENLISTED) return requireIsolation(level);
        return scope.enlistments.inOrder(() -> begin(level));
    }

    private Connection begin(int level) throws SQLException {
        long timeoutMs = scope.remainingMs();
        try {
            // A branch that the agent will reject must not wait for a connection, since its callers may hold them all.
            Reply.Scripts scripts = scope.enlistments.isRejected(pool) ? scope.enlistments.takeScripts(this) : null;
            setIsolation(level);
            if (scripts == null) scripts = scope.enlistments.takeScripts(this);
            database = scripts.database();
            runner = new ScriptRunner(connection, scripts);
            endScript = scripts.end();
            state = State.ENLISTED;
            if (runner.isPostgres) {
                // The script overrides this, but nothing can be written after a stray ROLLBACK.
                readOnly = connection.isReadOnly();
                connection.setAutoCommit(false);
                connection.setReadOnly(true);
            }
            runner.begin(pool);
            return connection;
        } catch (SQLException | RuntimeException error) {
            scope.failToEnlist(error, timeoutMs);
            throw error;
        }
    }

    void select(SchemaSelector.Selection selection) throws SQLException {
        schemas.select(selection);
    }

    void rollbackTo(Savepoint savepoint) throws SQLException {
        borrow().rollback(savepoint);
        schemas.onRollback();
    }

    /**
     * Reads the remaining results of a streaming statement. MySQL's driver would discard them, including the error of a
     * procedure that has done half its work.
     */
    static void drain(Statement statement) throws SQLException {
        boolean isStreaming = !statement.isClosed() && statement.getFetchSize() == Integer.MIN_VALUE;
        boolean hasMore = isStreaming;
        while (hasMore) {
            try (ResultSet rows = statement.getResultSet()) {
                boolean hasRows = rows != null && !rows.isClosed();
                while (hasRows) hasRows = rows.next();
                hasMore = statement.getMoreResults() || statement.getUpdateCount() != -1;
            }
        }
    }

    void track(Statement statement) throws SQLException {
        // Forgets closed statements, so that a long transaction does not accumulate them.
        while (!statements.isEmpty() && statements.get(statements.size() - 1).isClosed()) {
            statements.remove(statements.size() - 1);
        }
        statements.add(statement);
    }

    /** Takes the end script from the reply to {@code output}. */
    void replaceEndScript(Reply reply) {
        endScript = reply.end;
    }

    /** Closes the work's statements, and releases a connection that was never enlisted. */
    void finishWork() throws SQLException {
        for (Statement statement : statements) {
            drain(statement);
            statement.close();
        }
        statements.clear();
        if (!isEnlisted()) release();
    }

    void end() throws SQLException {
        borrow();
        receipt = runner.end(endScript);
        state = State.ENDED;
    }

    /** Returns the connection to its pool after rolling back any open transaction, or destroys it. */
    void release() {
        releasing.lock();
        try {
            if (connection != null && !isAbandoned) closeConnection(this::prepareForReuse);
        } finally {
            connection = null;
            if (slot != null) pool.slots.release(slot);
            slot = null;
            releasing.unlock();
        }
    }

    /** Destroys the connection of a hung handler from another thread, and frees its slot. */
    void abandon() {
        releasing.lock();
        try {
            if (connection == null) return;
            isAbandoned = true;
            closeConnection(() -> false);
            if (slot != null) pool.slots.release(slot);
            slot = null;
        } finally {
            releasing.unlock();
        }
    }

    private void closeConnection(BooleanSupplier isReusable) {
        try (Connection released = connection) {
            if (!isReusable.getAsBoolean()) pool.adapter.destroy(released);
        } catch (SQLException | RuntimeException error) {
            Synod.LOG.log(Level.DEBUG, "cannot close a connection", error);
        }
    }

    private boolean prepareForReuse() {
        boolean hasScriptFailed = isEnlisted() && runner.hasFailed();
        return !hasScriptFailed && restore();
    }

    private boolean restore() {
        try {
            connection.setNetworkTimeout(Runnable::run, ROLLBACK_WAIT_MS);
            if (state != State.ENDED && !rollBack()) return false;
            if (isEnlisted() && runner.isPostgres) connection.setReadOnly(readOnly);
            if (connection.getAutoCommit() != autoCommit) connection.setAutoCommit(autoCommit);
            schemas.restore();
            if (isolation != poolIsolation) connection.setTransactionIsolation(poolIsolation);
            connection.setNetworkTimeout(Runnable::run, networkTimeoutMs);
            return true;
        } catch (SQLException | RuntimeException error) {
            return false;
        }
    }

    /** Returns whether the connection is known to have no transaction afterwards. */
    private boolean rollBack() throws SQLException {
        boolean isXaTransaction = isEnlisted() && !runner.isPostgres && !runner.isLocal;
        for (Statement statement : statements) {
            // A streaming query may still be running, and closing it would read all its rows.
            if (isXaTransaction && !statement.isClosed() && statement.getFetchSize() != 0) return false;
            statement.close();
        }
        if (isXaTransaction) return runner.rollBack();
        if (!connection.getAutoCommit()) connection.rollback();
        return true;
    }

    private void setIsolation(int level) throws SQLException {
        borrow();
        if (level == DEFAULT_ISOLATION) return;
        poolIsolation = connection.getTransactionIsolation();
        isolation = level;
        connection.setTransactionIsolation(level);
    }

    private Connection requireIsolation(int level) throws SQLException {
        borrow();
        if (level == DEFAULT_ISOLATION) return connection;
        if (isolation == DEFAULT_ISOLATION) isolation = poolIsolation = connection.getTransactionIsolation();
        if (level <= isolation) return connection;
        throw scope.reject("the transaction has begun on this database at a weaker isolation level; "
                + "set it before the first statement");
    }
}
