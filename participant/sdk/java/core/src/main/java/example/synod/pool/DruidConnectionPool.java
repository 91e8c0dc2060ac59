package example.synod.pool;

import com.alibaba.druid.VERSION;
import com.alibaba.druid.pool.DruidDataSource;
import com.alibaba.druid.pool.DruidPooledConnection;
import com.alibaba.druid.pool.GetConnectionTimeoutException;
import com.alibaba.druid.wall.WallFilter;
import example.synod.UsageException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.SQLTransientConnectionException;
import java.time.Duration;

/** The adapter for Alibaba's Druid. It rejects the settings with which a branch cannot work. */
record DruidConnectionPool(DruidDataSource dataSource) implements ConnectionPool {
    /** The longest deadline of a transaction. */
    private static final Duration MAX_DEADLINE = Duration.ofMinutes(5);

    /** Before 1.2.21, {@code discardConnection} has another signature, which would fail to link only in an outage. */
    private static final String SUPPORTED_VERSIONS = "1\\.2\\.(2[1-9]|[3-9]\\d)";

    DruidConnectionPool {
        String version = VERSION.getVersionNumber();
        if (!version.matches(SUPPORTED_VERSIONS)) {
            throw new UsageException("Synod does not support Druid " + version + "; use Druid 1.2.21 or a later 1.2");
        }
        if (dataSource.getProxyFilters().stream().anyMatch(WallFilter.class::isInstance)) {
            throw new UsageException("""
                    Synod does not support Druid's wall filter, which rejects the SQL that begins and ends a branch.
                    The filter is turned on by 'wall' in Druid's setting 'filters' (spring.datasource.druid.filters, \
                    or druid.filters under spring.datasource.dynamic), by spring.datasource.druid.filter.wall.enabled, \
                    or by a WallFilter that is a bean or in 'proxyFilters'.
                    Give Synod a pool without it. A pool in synod.local-data-sources can keep it.""");
        }
        if (dataSource.isRemoveAbandoned() && dataSource.getRemoveAbandonedTimeoutMillis() < MAX_DEADLINE.toMillis()) {
            throw new UsageException("Druid's removeAbandoned could lend a connection whose branch is still open; "
                    + "turn it off, or set removeAbandonedTimeout to at least " + MAX_DEADLINE.toSeconds() + " s");
        }
    }

    @Override
    public int maxConnections() {
        return dataSource.getMaxActive();
    }

    @Override
    public Connection borrow(Duration timeout) throws SQLException {
        long maxWaitMs = dataSource.getMaxWait() > 0 ? dataSource.getMaxWait() : Long.MAX_VALUE;
        try {
            if (Subclasses.overridesGetConnection(dataSource, DruidDataSource.class)) return dataSource.getConnection();
            return dataSource.getConnection(Math.min(timeout.toMillis(), maxWaitMs));
        } catch (GetConnectionTimeoutException error) {
            // Druid's own message quotes the running statements, which operators must not see.
            String message = "Druid provided no connection in time; check that the database is reachable, "
                    + "and that other code does not exhaust the pool";
            throw new SQLTransientConnectionException(message, error.getCause());
        }
    }

    @Override
    public void destroy(Connection connection) throws SQLException {
        DruidPooledConnection pooled = (DruidPooledConnection) connection;
        try {
            pooled.abort(Runnable::run);
        } finally {
            dataSource.discardConnection(pooled.getConnectionHolder());
            // Otherwise closing it would try to reset the session, and log an error.
            pooled.disable();
        }
    }
}
