package rules;

import com.alibaba.druid.filter.stat.StatFilter;
import com.alibaba.druid.pool.DruidDataSource;
import com.zaxxer.hikari.HikariDataSource;
import java.net.URI;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.List;
import java.util.UUID;

/** Creates databases on the PostgreSQL server of {@code synod dev}, and on the server at {@code MYSQL_URL}. */
final class Databases {
    private Databases() {}

    /** Creates an empty database, and returns its URL for the agent. */
    static String postgres(String name) {
        TestAgent.CLUSTER.start();
        String server = System.getProperty("synod.test.jdbc-url")
                .replaceFirst("jdbc:postgresql://(.*)\\?user=(.*)&password=(.*)", "postgres://$2:$3@$1");
        return create(server, name);
    }

    /** Like {@link #postgres}, but returns null without {@code MYSQL_URL}. The database is dropped after the tests. */
    static String mysql(String name) {
        String server = System.getenv().getOrDefault("MYSQL_URL", "");
        if (server.isEmpty()) return null;
        String uniqueName =
                "synod_java_" + name + "_" + UUID.randomUUID().toString().substring(0, 8);
        String url = create(server, uniqueName);
        Runtime.getRuntime().addShutdownHook(new Thread(() -> execute(server, "DROP DATABASE " + uniqueName)));
        return url;
    }

    private static String create(String server, String name) {
        execute(server, "CREATE DATABASE " + name);
        return URI.create(server).resolve("/" + name).toString();
    }

    private static void execute(String url, String sql) {
        try (HikariDataSource settings = pool(url);
                Connection connection = DriverManager.getConnection(
                        settings.getJdbcUrl(), settings.getUsername(), settings.getPassword())) {
            connection.createStatement().execute(sql);
        } catch (SQLException error) {
            throw new IllegalStateException("cannot run " + sql, error);
        }
    }

    static HikariDataSource pool(String url) {
        return pool(url.startsWith("mysql") ? "mariadb" : "postgresql", url, 3);
    }

    static HikariDataSource pool(String driver, String url, int size) {
        URI target = URI.create(url);
        String[] login = target.getUserInfo().split(":", 2);
        String address = target.getRawAuthority().split("@")[1];
        // MySQL's default authentication needs this on a connection without TLS.
        String options = driver.equals("postgresql") ? "" : "?allowPublicKeyRetrieval=true";
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:" + driver + "://" + address + target.getPath() + options);
        pool.setUsername(login[0]);
        pool.setPassword(login.length > 1 ? login[1] : "");
        pool.setMaximumPoolSize(size);
        return pool;
    }

    static DruidDataSource druid(String url) {
        try (HikariDataSource settings = pool(url)) {
            DruidDataSource pool = new DruidDataSource();
            pool.setUrl(settings.getJdbcUrl());
            pool.setUsername(settings.getUsername());
            pool.setPassword(settings.getPassword());
            pool.setMaxActive(settings.getMaximumPoolSize());
            pool.setMaxWait(settings.getConnectionTimeout());
            // With any filter, Druid wraps the driver's objects a second time.
            pool.setProxyFilters(List.of(new StatFilter()));
            return pool;
        }
    }

    /** Returns the properties with which Spring or a library creates the pool itself. */
    static String[] properties(String prefix, String url) {
        try (HikariDataSource settings = pool(url)) {
            return new String[] {
                prefix + ".url=" + settings.getJdbcUrl(),
                prefix + ".username=" + settings.getUsername(),
                prefix + ".password=" + settings.getPassword()
            };
        }
    }
}
