package shop;

import com.zaxxer.hikari.HikariDataSource;
import java.net.URI;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.List;
import java.util.Locale;

/** A database, and the statements that a purchase runs there. */
enum Database {
    SALES("INSERT INTO orders (customer, item) VALUES (?, 0)", "UPDATE customers SET spent = spent + 5 WHERE id = ?"),
    WAREHOUSE(
            "INSERT INTO movements (customer, item) VALUES (?, 0)",
            "UPDATE stock SET quantity = quantity - 1 WHERE item = ?");

    /** One connection for each customer, and one that Synod leaves free and Seata can use for phase 2. */
    private static final int POOL_SIZE = 17;

    private final List<String> statements;

    Database(String... statements) {
        this.statements = List.of(statements);
    }

    String lowerCaseName() {
        return name().toLowerCase(Locale.ROOT);
    }

    /** Returns the database's URL, or null if it belongs to another service. */
    String url() {
        return System.getenv("SYNOD_DATABASES__" + name() + "__URL");
    }

    HikariDataSource openPool() {
        URI url = URI.create(url());
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath());
        pool.setUsername(url.getUserInfo());
        pool.setMaximumPoolSize(POOL_SIZE);
        return pool;
    }

    void buy(Connection connection, int customer) throws SQLException {
        for (String sql : statements) {
            try (PreparedStatement statement = connection.prepareStatement(sql)) {
                statement.setInt(1, customer);
                statement.executeUpdate();
            }
        }
    }
}
