package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.Transaction;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.jdbc.core.JdbcTemplate;

/** A lock precedes the reads that it protects, even if another thread takes it. */
@NeedsMySql
class LockTest {
    static final String URL = Databases.mysql("locks");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @Test
    void statementWaitsForTheLockOfAnotherThread() throws Exception {
        try (RegisteredPool pool = Synod.register(Databases.pool(URL));
                AgentProxy proxy = new AgentProxy(agent.socket());
                Synod holder = Synod.builder().build();
                Synod waiter = Synod.builder().agent(proxy.address()).build()) {
            new JdbcTemplate(pool).execute("CREATE TABLE invoices (id INT)");
            var counting = new FutureTask<>(() -> waiter.transaction(() -> countBesideLock(pool.enlist(), proxy)));
            holder.transaction(() -> {
                Transaction.current().orElseThrow().lock("billing");
                Thread thread = new Thread(counting);
                thread.start();
                awaitLockRequest(proxy);
                await().until(() -> thread.getState() == Thread.State.WAITING);
                return pool.enlist().createStatement().execute("INSERT INTO invoices VALUES (1)");
            });
            assertThat(counting.get().value()).isOne();
        }
    }

    private static int countBesideLock(Connection connection, AgentProxy proxy) throws SQLException {
        Statement statement = connection.createStatement();
        Transaction txn = Transaction.current().orElseThrow();
        var locking = CompletableFuture.runAsync(() -> txn.lock("billing"));
        awaitLockRequest(proxy);
        ResultSet rows = statement.executeQuery("SELECT count(*) FROM invoices");
        locking.join();
        rows.next();
        return rows.getInt(1);
    }

    /** Polls on the calling thread, which is therefore never in the state {@code WAITING}. */
    private static void awaitLockRequest(AgentProxy proxy) {
        await().pollInSameThread()
                .atMost(Duration.ofMinutes(1))
                .until(() -> !proxy.requests("lock").isEmpty());
    }
}
