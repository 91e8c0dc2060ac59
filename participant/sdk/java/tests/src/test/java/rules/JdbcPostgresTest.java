package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.pool.ConnectionPool;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.jdbc.datasource.DelegatingDataSource;

class JdbcPostgresTest extends JdbcRules {
    static final String URL = Databases.postgres("jdbc");

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("postgres", URL);

    JdbcPostgresTest() {
        super("postgres", URL);
    }

    @Override
    String createSchema() {
        jdbc.execute("CREATE SCHEMA tenant");
        return "tenant";
    }

    @Test
    void poolThatBlocksPastTheTimeoutCostsAMessageNoAttempt() throws InterruptedException {
        String failure = "SELECT failed_count FROM synod.synod_outbox WHERE reason ~ 'timed out|in time'";
        var isAvailable = new CompletableFuture<Void>();
        var blocking = new DelegatingDataSource(original) {
            @Override
            public Connection getConnection() throws SQLException {
                isAvailable.join();
                return super.getConnection();
            }
        };
        RegisteredPool blocked = Synod.register(ConnectionPool.of(blocking, 3), database);
        synod.consume("blocked", blocked, 1, Duration.ofSeconds(5), message -> {});
        synod.startWorkers();
        try {
            jdbc.execute("SELECT synod.publish('blocked', 'body')");
            Callable<List<Long>> counts = () -> jdbc.queryForList(failure, Long.class);
            List<Long> recorded = await().atMost(Duration.ofMinutes(1)).until(counts, found -> !found.isEmpty());
            assertThat(recorded).containsExactly(0L);
        } finally {
            isAvailable.complete(null);
        }
    }
}
