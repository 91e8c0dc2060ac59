package rules;

import adapter.Operations;
import com.zaxxer.hikari.HikariDataSource;
import example.synod.Transaction;
import org.springframework.jdbc.core.JdbcTemplate;

/** The servers are those of {@code tests/integration/tests/sdk-java.rs}. */
final class Databases {
    private Databases() {}

    /** Creates an empty database on {@code POSTGRES} or {@code MYSQL}, and returns its URL for the agent. */
    static String create(String server, String name) {
        String url = System.getenv(server + "_URL");
        try (HikariDataSource pool = pool(url + (server.equals("MYSQL") ? "/mysql" : "/postgres"))) {
            new JdbcTemplate(pool).execute("DROP DATABASE IF EXISTS " + name);
            new JdbcTemplate(pool).execute("CREATE DATABASE " + name);
        }
        return url + "/" + name;
    }

    /** Keeps the thread's transaction, if it has one, from committing in one phase. */
    static void requireTwoPhases() {
        Transaction.current().ifPresent(Transaction::gtid);
    }

    static HikariDataSource pool(String url) {
        return Operations.pool(url.startsWith("mysql") ? "mariadb" : "postgresql", url, 3);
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
