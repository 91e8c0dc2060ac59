package example.synod;

import java.io.PrintWriter;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.logging.Logger;
import javax.sql.DataSource;

/**
 * Makes a pool's connections part of the thread's transaction or handler. Outside one, it is the pool.
 *
 * <p>In a transaction, all its connections are one, which is enlisted at the first statement, unless it is read-only. Synod
 * ends it: {@code commit} and {@code rollback} abort the transaction. Savepoints work. It rejects statements afterwards, and on
 * other threads.
 */
public final class EnlistingDataSource implements DataSource {
    final DataSource pool;
    final String database;
    private final ThreadLocal<Scope> pinned = new ThreadLocal<>();

    /** Wraps a pool. {@code database} is its name at the agent, or null if the agent has only one. */
    public EnlistingDataSource(DataSource pool, String database) {
        this.pool = pool;
        this.database = database;
    }

    static EnlistingDataSource of(DataSource source) {
        try {
            return source.unwrap(EnlistingDataSource.class);
        } catch (SQLException error) {
            throw new UsageException("a handler needs an EnlistingDataSource, not "
                    + source.getClass().getName());
        }
    }

    /**
     * Keeps this thread's connections in its scope even while that is {@linkplain Scope#suspend suspended}, until the result is
     * run. A framework needs it for a local transaction that may borrow its connection late.
     */
    public Runnable pin() {
        Scope outer = pinned.get();
        pinned.set(Scope.current());
        return () -> pinned.set(outer);
    }

    @Override
    public Connection getConnection() throws SQLException {
        Scope scope = Scope.current() == null ? pinned.get() : Scope.current();
        if (scope == null || scope.isInCommitCallbacks() || scope.synod.listener.needsLocalConnection()) {
            return pool.getConnection();
        }
        return new ConnectionHandle(scope, this).proxy;
    }

    @Override
    public Connection getConnection(String user, String password) throws SQLException {
        if (Scope.current() != null) {
            throw new UsageException("a transaction must use the pool's own login, which is the agent's");
        }
        return pool.getConnection(user, password);
    }

    @Override
    public <T> T unwrap(Class<T> type) throws SQLException {
        return type.isInstance(this) ? type.cast(this) : pool.unwrap(type);
    }

    @Override
    public boolean isWrapperFor(Class<?> type) throws SQLException {
        return type.isInstance(this) || pool.isWrapperFor(type);
    }

    @Override
    public PrintWriter getLogWriter() throws SQLException {
        return pool.getLogWriter();
    }

    @Override
    public void setLogWriter(PrintWriter writer) throws SQLException {
        pool.setLogWriter(writer);
    }

    @Override
    public int getLoginTimeout() throws SQLException {
        return pool.getLoginTimeout();
    }

    @Override
    public void setLoginTimeout(int seconds) throws SQLException {
        pool.setLoginTimeout(seconds);
    }

    @Override
    public Logger getParentLogger() throws SQLFeatureNotSupportedException {
        return pool.getParentLogger();
    }
}
