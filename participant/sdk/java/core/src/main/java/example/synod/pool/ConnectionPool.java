package example.synod.pool;

import com.alibaba.druid.pool.DruidDataSource;
import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Optional;
import javax.sql.DataSource;

/**
 * The interface for a connection pool. Synod works at the level of JDBC, so a library above the pool needs no adapter.
 *
 * <p>All connections of a pool must lead to one database. A router is not a pool: register each pool behind it.
 */
public interface ConnectionPool {
    /** Returns the source of the connections. */
    DataSource dataSource();

    /** Returns the number of connections that can be borrowed at once. It is read once, at registration. */
    int maxConnections();

    /**
     * Borrows a connection for a branch.
     *
     * @param timeout the longest wait, unless the pool's own limit is shorter. The default implementation ignores it,
     *     because JDBC has no timeout for a single caller.
     * @throws java.sql.SQLTransientConnectionException if the pool is exhausted, which makes the failure retryable
     */
    default Connection borrow(Duration timeout) throws SQLException {
        return dataSource().getConnection();
    }

    /**
     * Ends the server's session of a borrowed connection, and ensures that the pool does not lend it again. Synod
     * closes the connection afterwards.
     */
    default void destroy(Connection connection) throws SQLException {
        connection.abort(Runnable::run);
    }

    /** Describes a pool that evicts aborted connections. Without a limit, pass {@link Integer#MAX_VALUE}. */
    static ConnectionPool of(DataSource dataSource, int maxConnections) {
        record GenericPool(DataSource dataSource, int maxConnections) implements ConnectionPool {}
        return new GenericPool(dataSource, maxConnections);
    }

    /** Returns the built-in adapter for this pool, if there is one. HikariCP and Druid have one. */
    static Optional<ConnectionPool> find(DataSource dataSource) {
        // The pools are optional dependencies, so their classes may be absent.
        for (Class<?> type = dataSource.getClass(); type != null; type = type.getSuperclass()) {
            if (type.getName().equals("com.zaxxer.hikari.HikariDataSource")) {
                return Optional.of(new HikariConnectionPool((HikariDataSource) dataSource));
            }
            if (type.getName().equals("com.alibaba.druid.pool.DruidDataSource")) {
                return Optional.of(new DruidConnectionPool((DruidDataSource) dataSource));
            }
        }
        return Optional.empty();
    }
}
