package example.synod;

import static example.synod.Channel.op;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;
import tools.jackson.databind.JsonNode;

/** A scope's connection from one pool. It is borrowed and enlisted as late as possible. */
final class Branch {
    static final int DEFAULT_ISOLATION = -1;
    /** After this long, the agent terminates the connection instead. Also lets the server report a deadline first. */
    private static final int ROLLBACK_WAIT_MS = 500;

    private enum State {
        IDLE,
        READ_ONLY,
        ENLISTED
    }

    private final Scope scope;
    private final EnlistingDataSource source;
    /** Closed before the {@code end} script, because an open result would block it. */
    private final List<Statement> statements = new ArrayList<>();

    private Connection connection;
    private State state = State.IDLE;
    private boolean isPostgres;
    private JsonNode endScript;
    private int isolation = DEFAULT_ISOLATION;
    // The pool's settings.
    private boolean autoCommit;
    private boolean readOnly;
    private int networkTimeoutMs;
    private int poolIsolation = DEFAULT_ISOLATION;

    Branch(Scope scope, EnlistingDataSource source) {
        this.scope = scope;
        this.source = source;
    }

    /** Returns the connection, on which no statement outlasts the deadline even if the server stops responding. */
    Connection borrow() throws SQLException {
        if (connection == null) {
            Runnable resume = Scope.suspend(); // The pool may be a decorator of another enlisting one.
            try {
                connection = source.pool.getConnection();
            } finally {
                resume.run();
            }
            autoCommit = connection.getAutoCommit();
            networkTimeoutMs = connection.getNetworkTimeout();
        }
        long limitMs = Math.min(Math.max(scope.remainingMs(), 0) + ROLLBACK_WAIT_MS, Integer.MAX_VALUE);
        connection.setNetworkTimeout(
                Runnable::run, (int) (networkTimeoutMs > 0 ? Math.min(networkTimeoutMs, limitMs) : limitMs));
        return connection;
    }

    Connection enlist(int level) throws SQLException {
        if (state == State.ENLISTED) return requireIsolation(level);
        try {
            endReadOnly();
            setIsolation(level);
            JsonNode scripts = scope.request(op("branch", "database", source.database));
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
            scope.fail(error);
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

    /** Returns false if the connection is enlisted. */
    boolean endReadOnly() throws SQLException {
        if (state == State.READ_ONLY && connection != null) {
            connection.rollback();
            state = State.IDLE;
        }
        return state != State.ENLISTED;
    }

    void track(Statement statement) throws SQLException {
        for (int index = statements.size() - 1;
                index >= 0 && statements.get(index).isClosed();
                index--) statements.remove(index);
        statements.add(statement);
    }

    void setOutput(String output) {
        endScript = scope.request(op("output", "output", output)).path("end");
    }

    void end() throws SQLException {
        for (Statement statement : statements) statement.close();
        if (state == State.ENLISTED) {
            borrow();
            run(endScript);
        }
        release(state != State.ENLISTED);
    }

    /** Returns the connection to its pool without an open transaction, or destroys it. */
    void release(boolean rollsBack) {
        if (connection == null) return;
        try (Connection released = connection) {
            // On MySQL, the scripts have changed the session, and an XA transaction rejects ROLLBACK.
            if (rollsBack && state == State.ENLISTED && !isPostgres || !restore(rollsBack)) destroy(released);
        } catch (SQLException | RuntimeException error) {
            Synod.LOG.log(Level.DEBUG, "cannot close a connection", error);
        } finally {
            connection = null;
        }
    }

    private boolean restore(boolean rollsBack) {
        try {
            connection.setNetworkTimeout(Runnable::run, ROLLBACK_WAIT_MS);
            for (Statement statement : statements) statement.close();
            if (rollsBack && !connection.getAutoCommit()) connection.rollback();
            if (state == State.ENLISTED && isPostgres) connection.setReadOnly(readOnly);
            if (connection.getAutoCommit() != autoCommit) connection.setAutoCommit(autoCommit);
            if (isolation != poolIsolation) connection.setTransactionIsolation(poolIsolation);
            connection.setNetworkTimeout(Runnable::run, networkTimeoutMs);
            return true;
        } catch (SQLException | RuntimeException error) {
            return false;
        }
    }

    /** With MySQL's driver, HikariCP would lend an aborted connection again. */
    private void destroy(Connection connection) throws SQLException {
        try {
            connection.abort(Runnable::run);
        } finally {
            try {
                Class<?> hikari = Class.forName(
                        "com.zaxxer.hikari.HikariDataSource",
                        false,
                        source.pool.getClass().getClassLoader());
                if (source.pool.isWrapperFor(hikari)) {
                    hikari.getMethod("evictConnection", Connection.class)
                            .invoke(source.pool.unwrap(hikari), connection);
                }
            } catch (ReflectiveOperationException absent) {
                Synod.LOG.log(Level.TRACE, "the pool is not HikariCP", absent);
            }
        }
    }

    private void setIsolation(int level) throws SQLException {
        borrow();
        if (level == DEFAULT_ISOLATION) level = poolIsolation;
        if (level == isolation) return;
        if (poolIsolation == DEFAULT_ISOLATION) poolIsolation = connection.getTransactionIsolation();
        connection.setTransactionIsolation(isolation = level);
    }

    private Connection requireIsolation(int level) throws SQLException {
        borrow();
        if (level == DEFAULT_ISOLATION) return connection;
        if (isolation == DEFAULT_ISOLATION) isolation = poolIsolation = connection.getTransactionIsolation();
        if (level <= isolation) return connection;
        throw new UsageException(
                "the transaction has begun on this database at a weaker isolation level; set it before the first statement");
    }

    /** Not a batch, in which MySQL's drivers continue after an error. */
    private void run(JsonNode script) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.setEscapeProcessing(false);
            for (JsonNode sql : script) statement.execute(sql.asString());
        }
    }
}
