package example.synod;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.TimeUnit;
import tools.jackson.databind.JsonNode;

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
        READ_ONLY,
        ENLISTED
    }

    private final Scope scope;
    private final RegisteredPool pool;
    /** Closed before the {@code end} script, because an open result would block it. */
    private final List<Statement> statements = new ArrayList<>();

    /** The number of statements that may have written, through any handle. */
    long statementCount;

    private boolean holdsSlot;
    private Connection connection;
    private SchemaSelector schemas;
    private State state = State.IDLE;
    private boolean isPostgres;
    /** The connection may then lead to a former primary. */
    private boolean hasScriptFailed;

    private JsonNode endScript;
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

    private Connection acquire() throws SQLException {
        try {
            if (!mayUseLastConnection()) acquireSlot();
        } catch (AbortedException error) {
            scope.fail(error);
            throw error;
        }
        long timeoutMs = scope.remainingMs();
        try {
            connection = pool.original.getConnection();
            schemas = new SchemaSelector(connection);
            autoCommit = connection.getAutoCommit();
            networkTimeoutMs = connection.getNetworkTimeout();
            pool.checkDriver(connection);
            return connection;
        } catch (SQLException | RuntimeException error) {
            scope.failToEnlist(error, timeoutMs);
            throw error;
        }
    }

    /**
     * The last connection is reserved for work outside a suspended scope, which keeps its slot until that work ends.
     */
    private boolean mayUseLastConnection() {
        ThreadState thread = ThreadState.get();
        if (thread.suspended.contains(scope)) return false;
        if (scope.kind() == Scope.Kind.BARRIER) return !thread.suspended.isEmpty();
        return thread.suspendedHolders(pool).findAny().isPresent();
    }

    private void acquireSlot() {
        try {
            holdsSlot = pool.branchSlots.tryAcquire(scope.remainingMs(), TimeUnit.MILLISECONDS);
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            throw new AbortedException("interrupted while waiting for a connection of " + pool, 500, null, interrupt);
        }
        if (!holdsSlot) {
            String message = "the deadline expired while waiting for a connection of " + pool
                    + "; enlarge the pool, or run fewer transactions at once";
            throw new AbortedException(message, 504, "deadline", null);
        }
    }

    /** Returns the connection, after running the {@code begin} script on it if that has not happened yet. */
    Connection enlist(int level) throws SQLException {
        if (state == State.ENLISTED) return requireIsolation(level);
        long timeoutMs = scope.remainingMs();
        try {
            endReadOnly();
            setIsolation(level);
            JsonNode scripts = scope.request(new Request("branch").with("database", pool.database));
            isPostgres = scripts.path("engine").asString().equals("postgres");
            endScript = scripts.path("end");
            state = State.ENLISTED;
            if (isPostgres) {
                // The script overrides this, but nothing can be written after a stray ROLLBACK.
                readOnly = connection.isReadOnly();
                connection.setAutoCommit(false);
                connection.setReadOnly(true);
            }
            run(scripts.path("begin"));
            return connection;
        } catch (SQLException | RuntimeException error) {
            scope.failToEnlist(error, timeoutMs);
            throw error;
        }
    }

    /** Returns the enlisted connection if there is one, which sees the scope's writes. Otherwise enlists nothing. */
    Connection read(int level) throws SQLException {
        if (state != State.IDLE) return requireIsolation(level);
        setIsolation(level);
        state = State.READ_ONLY;
        connection.setAutoCommit(false);
        // Not every driver enforces `setReadOnly`.
        try (Statement statement = connection.createStatement()) {
            statement.execute("START TRANSACTION READ ONLY");
        }
        return connection;
    }

    /** Ends a read-only transaction, if there is one. Returns false if the connection is enlisted. */
    boolean endReadOnly() throws SQLException {
        if (state == State.READ_ONLY && connection != null) {
            connection.rollback();
            schemas.onRollback();
            state = State.IDLE;
        }
        return state != State.ENLISTED;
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

    void setOutput(String output) {
        endScript = scope.request(new Request("output").with("output", output)).path("end");
    }

    void end() throws SQLException {
        for (Statement statement : statements) {
            drain(statement);
            statement.close();
        }
        if (state == State.ENLISTED) {
            borrow();
            run(endScript);
        }
        release(state != State.ENLISTED);
    }

    /** Returns the connection to its pool without an open transaction, or destroys it. */
    void release(boolean rollsBack) {
        // On MySQL, the scripts have changed the session, and an XA transaction rejects ROLLBACK.
        boolean abandonsXaTransaction = rollsBack && state == State.ENLISTED && !isPostgres;
        try (Connection released = connection) {
            if (released == null) return;
            if (abandonsXaTransaction || hasScriptFailed || !restore(rollsBack)) pool.adapter.destroy(released);
        } catch (SQLException | RuntimeException error) {
            Synod.LOG.log(Level.DEBUG, "cannot close a connection", error);
        } finally {
            connection = null;
            if (holdsSlot) pool.branchSlots.release();
            holdsSlot = false;
        }
    }

    private boolean restore(boolean rollsBack) {
        try {
            connection.setNetworkTimeout(Runnable::run, ROLLBACK_WAIT_MS);
            for (Statement statement : statements) statement.close();
            if (rollsBack && !connection.getAutoCommit()) connection.rollback();
            if (state == State.ENLISTED && isPostgres) connection.setReadOnly(readOnly);
            if (connection.getAutoCommit() != autoCommit) connection.setAutoCommit(autoCommit);
            schemas.restore();
            if (isolation != poolIsolation) connection.setTransactionIsolation(poolIsolation);
            connection.setNetworkTimeout(Runnable::run, networkTimeoutMs);
            return true;
        } catch (SQLException | RuntimeException error) {
            return false;
        }
    }

    private void setIsolation(int level) throws SQLException {
        borrow();
        if (level == DEFAULT_ISOLATION) level = poolIsolation;
        if (level == isolation) return;
        if (poolIsolation == DEFAULT_ISOLATION) poolIsolation = connection.getTransactionIsolation();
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

    /** Runs the statements one by one. In a batch, MySQL's drivers would continue after an error. */
    private void run(JsonNode script) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.setEscapeProcessing(false);
            for (JsonNode sql : script) statement.execute(sql.asString());
        } catch (SQLException error) {
            hasScriptFailed = true;
            throw error;
        }
    }
}
