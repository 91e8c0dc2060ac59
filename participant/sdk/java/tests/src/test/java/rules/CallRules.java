package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.awaitility.Awaitility.await;

import example.synod.AbortedException;
import example.synod.JoinMode;
import example.synod.OverlapException;
import example.synod.RegisteredPool;
import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;

/** A transaction never misses its own writes, and a callee's hooks follow its outcome. */
abstract class CallRules {
    final String url;
    final AgentProxy proxy;
    final Synod synod;
    final RegisteredPool pool;
    final JdbcTemplate jdbc;
    /** Each hook that has run, with the rows that it saw. */
    final List<String> hooks = new CopyOnWriteArrayList<>();

    final AtomicInteger failedHookCount = new AtomicInteger();

    CallRules(TestAgent agent, String url) throws IOException {
        this.url = url;
        this.proxy = new AgentProxy(agent.socket());
        this.synod = Synod.builder().agent(proxy.address()).build();
        this.pool = Synod.register(Databases.pool(url));
        this.jdbc = new JdbcTemplate(pool);
        jdbc.execute("CREATE TABLE IF NOT EXISTS log (name VARCHAR(50))");
        jdbc.execute("DELETE FROM log");
        proxy.onReplyTo("hook_failed", reply -> {
            failedHookCount.incrementAndGet();
            return List.of(reply);
        });
    }

    @AfterEach
    void close() throws IOException {
        synod.close();
        proxy.close();
        pool.close();
    }

    @Test
    void overlapReplacesEveryOtherErrorAndIsNotRetried() {
        AtomicInteger attempts = new AtomicInteger();
        Throwable error = catchThrowable(() -> synod.transaction(TransactionOptions.DEFAULTS.withMaxAttempts(3), () -> {
            attempts.incrementAndGet();
            call(write("first")).run();
            Throwable overlap = catchThrowable(call(call(write("second")))::run);
            catchThrowable(() -> txn().discard(overlap));
            throw new RetryableException("sold out", null);
        }));
        assertThat(error).isInstanceOf(OverlapException.class).hasNoCause().hasMessageContaining("POST /callee");
        assertThat(SynodException.statusOf(error)).isEqualTo(500);
        assertThat(attempts).hasValue(1);
        assertThat(log()).isEmpty();
    }

    @Test
    void initiatorOverlapsWithItsCalleeInEitherOrder() {
        assertOverlap(write("caller"), call(write("callee")));
        assertOverlap(call(write("callee")), write("caller"));
    }

    @Test
    void rejectedBranchDoesNotWaitForTheConnectionsOfItsCallers() {
        assertOverlap(writeByKey("first"), call(writeByKey("second"), call(write("third"))));
        assertOverlap(writeByKey("first"), call(writeByKey("second"), call(writeByKey("first"))));
    }

    @Test
    void branchesShareADatabaseOnlyWithDifferentKeys() {
        assertOverlap(call(writeByKey("nut")), call(writeByKey("nut")));
        assertThatThrownBy(() -> commit(write("early"), writeByKey("late")))
                .hasMessageContaining("before the first statement");
        commit(call(writeByKey("bolt")), call(writeByKey("nut")), writeByKey("order"));
        assertThat(log()).containsExactly("bolt", "nut", "order");
    }

    @Test
    void readOnlyRouteCannotWriteOrMissAWrite() {
        Runnable read = () -> enlisted(pool).queryForList("SELECT * FROM log");
        assertThatThrownBy(() -> commit(call(JoinMode.READ_ONLY, write("written"))))
                .rootCause()
                .hasMessageFindingMatch("(?i)read.only");
        assertOverlap(call(write("missed")), call(JoinMode.READ_ONLY, read));
        commit(call(JoinMode.READ_ONLY, read), call(write("kept")), call(JoinMode.READ_ONLY_STALE, read));
        assertThat(log()).containsExactly("kept");
    }

    @Test
    void hookRunsOnlyAfterItsOwnCommit() {
        Runnable abort = () -> txn().setRollbackOnly();
        assertThatThrownBy(() -> commit(call(write("aborted"), hook("aborted")), hook("initiator"), abort))
                .isInstanceOf(AbortedException.class);
        Runnable discarded =
                () -> txn().discard(Callees.call(synod, JoinMode.REQUIRED, all(write("discarded"), hook("discarded"))));
        commit(
                call(JoinMode.READ_ONLY, hook("lookup")),
                discarded,
                call(write("row"), hook("callee")),
                hook("initiator"));
        synod.close();
        assertThat(hooks).containsExactlyInAnyOrder("lookup []", "callee [row]", "initiator [row]");
    }

    @Test
    void hookSurvivesAnErrorOfTheAgentAndOfAnotherHook() {
        AtomicInteger waitCount = new AtomicInteger();
        proxy.onReplyTo(
                "await_commit",
                reply -> List.of(waitCount.incrementAndGet() == 1 ? AgentProxy.asError(reply, "retry") : reply));
        commit(call(write("row"), () -> txn().afterCommit(() -> Integer.parseInt("a hook")), hook("second")));
        synod.close();
        assertThat(hooks).containsExactly("second [row]");
        assertThat(failedHookCount).hasValue(1);
    }

    @Test
    void expiredHookIsReportedAndDoesNotRun() {
        proxy.onReplyTo("end", reply -> List.of(reply.put("timeout_ms", 50)));
        proxy.onReplyTo("await_commit", reply -> List.of(reply.retain("seq")));
        commit(call(write("row"), hook("expired")));
        synod.close();
        assertThat(hooks).isEmpty();
        assertThat(failedHookCount).hasValue(1);
    }

    @Test
    void deadlineAboveTheMaximumFailsBeforeTheWork() {
        TransactionOptions options = TransactionOptions.DEFAULTS.withDeadline(Duration.ofHours(1));
        assertThatThrownBy(() -> synod.transaction(options, () -> hooks.add("the work")))
                .hasMessageContaining("deadline");
        assertThat(hooks).isEmpty();
    }

    /** This is the guide's replacement for {@code synchronized} in a callee. */
    @Test
    void rowLockOfACalleeLastsUntilTheCommit() {
        jdbc.execute("CREATE TABLE tickets AS SELECT 0 AS issued");
        Runnable issue = call(() -> {
            int next = enlisted(pool).queryForObject("SELECT issued FROM tickets FOR UPDATE", Integer.class) + 1;
            enlisted(pool).update("UPDATE tickets SET issued = ?", next);
        });
        Runnable client = () -> {
            for (int count = 0; count < 20; count++) commit(issue);
        };
        CompletableFuture<Void> other = CompletableFuture.runAsync(client);
        client.run();
        other.join();
        assertThat(jdbc.queryForObject("SELECT issued FROM tickets", Integer.class))
                .isEqualTo(40);
    }

    @Test
    void orderThatIsRepeatedAfterAKillIsPlacedOnce() throws Exception {
        jdbc.execute("CREATE TABLE orders (id VARCHAR(50) PRIMARY KEY, receipt TEXT)");
        CompletableFuture<Process> application = new CompletableFuture<>();
        proxy.onReplyTo("end", reply -> {
            boolean isDecision = reply.has("visible");
            if (isDecision) application.join().destroyForcibly().onExit().join();
            return List.of(reply);
        });
        String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
        var command = new ProcessBuilder(java, "-XX:TieredStopAtLevel=1", Orders.class.getName(), proxy.address(), url);
        command.environment().put("CLASSPATH", System.getProperty("java.class.path"));
        command.redirectOutput(ProcessBuilder.Redirect.DISCARD).redirectError(ProcessBuilder.Redirect.INHERIT);
        application.complete(command.start());
        assertThat(application.join().waitFor())
                .as("the exit status after SIGKILL")
                .isEqualTo(137);

        assertThat(Orders.place(synod, pool, url, "second")).isEqualTo("first");
        await().atMost(Duration.ofSeconds(30)).until(() -> !log().isEmpty());
        assertThat(log()).containsExactly("first");
    }

    /** The guide's idempotent order. Its two services share a database here, so they use their names as keys. */
    static final class Orders {
        public static void main(String[] arguments) {
            String url = arguments[1];
            RegisteredPool pool = Synod.register(Databases.pool(url));
            // The pool's start must not count against the transaction's deadline.
            new JdbcTemplate(pool).execute("SELECT 1");
            place(Synod.builder().agent(arguments[0]).build(), pool, url, "first");
        }

        /** Returns the receipt of the first request that has committed. */
        static String place(Synod synod, RegisteredPool pool, String url, String receipt) {
            String claim = url.startsWith("mysql")
                    ? "INSERT IGNORE INTO orders VALUES ('A1', ?)"
                    : "INSERT INTO orders VALUES ('A1', ?) ON CONFLICT DO NOTHING";
            // Without the wait, the agent's reply directly follows the decision.
            var result = synod.transaction(TransactionOptions.DEFAULTS.withSkipVisibilityWait(true), () -> {
                txn().independentBy("orders");
                JdbcTemplate db = enlisted(pool);
                if (db.update(claim, receipt) == 0) {
                    return db.queryForObject("SELECT receipt FROM orders WHERE id = 'A1' FOR UPDATE", String.class);
                }
                Callees.call(synod, JoinMode.REQUIRED, () -> {
                    txn().independentBy("inventory");
                    enlisted(pool).update("INSERT INTO log VALUES (?)", receipt);
                });
                return receipt;
            });
            assertThat(result.visible()).isFalse();
            return result.value();
        }
    }

    void commit(Runnable... actions) {
        synod.transaction(() -> {
            all(actions).run();
            return null;
        });
    }

    void assertOverlap(Runnable... actions) {
        assertThatThrownBy(() -> commit(actions)).isInstanceOf(OverlapException.class);
        assertThat(log()).isEmpty();
    }

    List<String> log() {
        return jdbc.queryForList("SELECT name FROM log ORDER BY name", String.class);
    }

    // These return the actions of a transaction.

    Runnable call(Runnable... actions) {
        return call(JoinMode.REQUIRED, actions);
    }

    Runnable call(JoinMode mode, Runnable... actions) {
        return () -> Callees.call(synod, mode, all(actions));
    }

    Runnable write(String name) {
        return () -> enlisted(pool).update("INSERT INTO log VALUES (?)", name);
    }

    Runnable writeByKey(String name) {
        return all(() -> txn().independentBy(name), write(name));
    }

    Runnable hook(String name) {
        return () -> txn().afterCommit(() -> hooks.add(name + " " + log()));
    }

    static Runnable all(Runnable... actions) {
        return () -> List.of(actions).forEach(Runnable::run);
    }

    static Transaction txn() {
        return Transaction.current().orElseThrow();
    }

    static JdbcTemplate enlisted(RegisteredPool pool) {
        return new JdbcTemplate(new SingleConnectionDataSource(pool.enlist(), true));
    }
}
