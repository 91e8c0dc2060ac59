package example.synod.spring;

import example.synod.pool.ConnectionPool;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import javax.sql.DataSource;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.jdbc.datasource.DelegatingDataSource;

/**
 * The adapter for a bean with {@code @RefreshScope}, whose pool each refresh replaces. All those pools share one
 * registration, because transaction managers and consumers keep it.
 */
final class RefreshablePool implements ConnectionPool {
    private final BeanFactory beans;
    private final String name;
    private volatile ConnectionPool latest;

    RefreshablePool(BeanFactory beans, String name, ConnectionPool first) {
        this.beans = beans;
        this.name = name;
        this.latest = first;
    }

    void replace(ConnectionPool next) {
        latest = next;
    }

    @Override
    public DataSource dataSource() {
        return new DelegatingDataSource() {
            @Override
            public DataSource getTargetDataSource() {
                return current().dataSource();
            }
        };
    }

    @Override
    public int maxConnections() {
        return latest.maxConnections();
    }

    @Override
    public Connection borrow(Duration timeout) throws SQLException {
        return current().borrow(timeout);
    }

    @Override
    public void destroy(Connection connection) throws SQLException {
        latest.destroy(connection);
    }

    /** A refresh only closes the pool. The next use of its bean creates another. */
    private ConnectionPool current() {
        beans.getBean(name);
        return latest;
    }
}
