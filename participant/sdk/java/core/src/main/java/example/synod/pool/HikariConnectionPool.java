package example.synod.pool;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;

/** The adapter for HikariCP. */
record HikariConnectionPool(HikariDataSource dataSource) implements ConnectionPool {
    private static final int DEFAULT_MAX_CONNECTIONS = 10;

    @Override
    public int maxConnections() {
        // Some versions apply their default only when the pool starts.
        int configured = dataSource.getMaximumPoolSize();
        return configured > 0 ? configured : DEFAULT_MAX_CONNECTIONS;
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
