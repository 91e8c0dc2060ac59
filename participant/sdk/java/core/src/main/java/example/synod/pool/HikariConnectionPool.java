package example.synod.pool;

import com.zaxxer.hikari.HikariDataSource;
import com.zaxxer.hikari.pool.HikariPool;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;

/** The adapter for HikariCP. */
record HikariConnectionPool(HikariDataSource dataSource) implements ConnectionPool {
    private static final int DEFAULT_MAX_CONNECTIONS = 10;

    @Override
    public int maxConnections() {
        // Some versions apply their default only when the pool starts.
        int configured = dataSource.getMaximumPoolSize();
        return configured > 0 ? configured : DEFAULT_MAX_CONNECTIONS;
    }

    @Override
    public Connection borrow(Duration timeout) throws SQLException {
        boolean needsDataSource =
                dataSource.isClosed() || Subclasses.overridesGetConnection(dataSource, HikariDataSource.class);
        // The pool is null until the first connection has started it.
        if (!needsDataSource && dataSource.getHikariPoolMXBean() instanceof HikariPool pool) {
            return pool.getConnection(Math.min(timeout.toMillis(), dataSource.getConnectionTimeout()));
        }
        return dataSource.getConnection();
    }

    /** With MySQL's driver, HikariCP would lend an aborted connection again. */
    @Override
    public void destroy(Connection connection) throws SQLException {
        try {
            connection.abort(Runnable::run);
        } finally {
            dataSource.evictConnection(connection);
        }
    }
}
