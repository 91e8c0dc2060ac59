package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static rules.AgentProxy.asError;

import example.synod.Committed;
import example.synod.InDoubtException;
import example.synod.RegisteredPool;
import example.synod.Scope;
import example.synod.Step;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.Transaction.Outcome;
import example.synod.TransactionOptions;
import example.synod.Work;
import example.synod.spring.SynodTransactional;
import java.io.IOException;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.NullSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** The reported outcome matches the database, whatever happens to the caller or to the agent's replies. */
@Timeout(180)
class OutcomeTest {
    static final String URL = Databases.postgres("outcomes");

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("postgres", URL);

    final AgentProxy proxy = new AgentProxy(agent.socket());
    final Synod synod = Synod.builder().agent(proxy.address()).build();
    final RegisteredPool pool = Synod.register(Databases.pool(URL));
    final JdbcTemplate jdbc = new JdbcTemplate(pool);
    final List<Transaction> attempts = new CopyOnWriteArrayList<>();
    final CompletableFuture<Void> hasCommitted = new CompletableFuture<>();
    final CompletableFuture<Void> mayReply = new CompletableFuture<>();

    OutcomeTest() throws IOException {
        jdbc.execute("DROP TABLE IF EXISTS log; CREATE TABLE log (name TEXT)");
    }

    @AfterEach
    void close() throws IOException {
        mayReply.complete(null);
        synod.close();
        proxy.close();
        pool.close();
    }

    @Test
    void interruptDoesNotHideTheCommit() throws Exception {
        var task = new FutureTask<>(() -> {
            synod.transaction(this::write);
            return Thread.interrupted();
        });
        runUntilCommitted(task).interrupt();
        mayReply.complete(null);
        assertThat(task.get()).as("the interrupt is pending").isTrue();
        assertOutcome(Outcome.COMMITTED, 1);
    }

    @Test
    void cancelledFutureDoesNotHideTheCommit() throws Exception {
        var task = new FutureTask<>(() -> synod.transaction(this::write));
        Thread thread = runUntilCommitted(task);
        task.cancel(true);
        assertThatThrownBy(task::get).isInstanceOf(CancellationException.class);
        assertThat(attempts.get(0).outcome()).isIn(Outcome.IN_DOUBT, Outcome.COMMITTED);
        mayReply.complete(null);
        thread.join();
        assertOutcome(Outcome.COMMITTED, 1);
    }

    @Test
    void futureThatTimesOutIsInDoubtUntilTheReply() throws Exception {
        var future = new CompletableFuture<>();
        Thread thread = runUntilCommitted(new FutureTask<>(() -> future.complete(synod.transaction(this::write))));
        assertThatThrownBy(future.orTimeout(1, TimeUnit.MILLISECONDS)::join).hasCauseInstanceOf(TimeoutException.class);
        assertOutcome(Outcome.IN_DOUBT, 1);
        mayReply.complete(null);
        thread.join();
        assertOutcome(Outcome.COMMITTED, 1);
    }

    @Test
    void interruptedWorkAborts() {
        Work<?, Exception> work = () -> {
            write();
            Thread.currentThread().interrupt();
            return new CompletableFuture<>().get();
        };
        assertThatThrownBy(() -> synod.transaction(TransactionOptions.DEFAULTS.withMaxAttempts(2), work))
                .isInstanceOf(InterruptedException.class);
        assertOutcome(Outcome.ABORTED, 0);
    }

    @Test
    void objectOfTheFirstAttemptFollowsTheRetry() throws SQLException {
        List<Outcome> seen = new ArrayList<>();
        Committed<?> result = synod.transaction(TransactionOptions.DEFAULTS.withMaxAttempts(2), () -> {
            write();
            Scope.current().afterCompletion(ignored -> seen.add(attempts.get(0).outcome()));
            if (attempts.size() == 1) throw new SQLException("a conflict", "40001");
            return null;
        });
        assertThat(seen).containsExactly(Outcome.PENDING, Outcome.COMMITTED);
        assertThat(attempts.get(0).gtid()).isEqualTo(result.gtid());
        assertOutcome(Outcome.COMMITTED, 1);
    }

    @Test
    void calleeClaimsNoOutcome() {
        assertThat(Callees.joinAndCommit(synod, new FutureTask<>(this::write))).isNull();
        assertOutcome(Outcome.PENDING, 1);
    }

    static class Service {
        @SynodTransactional
        @Transactional
        public void run(Runnable work) {
            work.run();
        }
    }

    @Test
    void annotatedMethodInDoubtReportsNoRollback() {
        proxy.onReplyTo("end", reply -> List.of(asError(reply, "in_doubt")));
        proxy.onReplyTo("resolve", reply -> List.of(asError(reply, "failed")));
        List<Integer> statuses = new ArrayList<>();
        var callback = new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                statuses.add(status);
            }
        };
        StartupTest.on(URL, Boot.JDBC_TRANSACTIONS)
                .withPropertyValues("synod.agent=" + proxy.address())
                .withBean(Service.class)
                .run(context -> {
                    Runnable work = () -> {
                        attempts.add(Transaction.current().orElseThrow());
                        TransactionSynchronizationManager.registerSynchronization(callback);
                        new JdbcTemplate(context.getBean(DataSource.class)).update("INSERT INTO log VALUES ('work')");
                    };
                    assertThatThrownBy(() -> context.getBean(Service.class).run(work))
                            .isInstanceOf(InDoubtException.class);
                });
        assertThat(statuses).containsExactly(TransactionSynchronization.STATUS_UNKNOWN);
        assertOutcome(Outcome.IN_DOUBT, 1);
    }

    @Test
    void unconfirmedBarrierIsInDoubt() {
        String step = synod.transaction(() -> null).gtid() + "/1/1/1";
        proxy.onReplyTo("end", reply -> List.of(asError(reply, "in_doubt")));
        List<Scope.Outcome> outcomes = new ArrayList<>();
        Work<Void, RuntimeException> handler = () -> {
            Scope.current().afterCompletion(outcomes::add);
            return null;
        };
        assertThatThrownBy(() -> synod.barrier(pool, step, Step.Phase.TRY, 1, Void.class, handler))
                .isInstanceOf(InDoubtException.class);
        assertThat(outcomes).containsExactly(Scope.Outcome.UNKNOWN);
    }

    @Test
    void surplusReplyDoesNotFailTheNextTransaction() throws SQLException {
        proxy.onReplyTo("end", reply -> List.of(reply, reply));
        Work<?, IOException> failing = () -> {
            throw new IOException("the work failed");
        };
        assertThatThrownBy(() -> synod.transaction(failing)).isInstanceOf(IOException.class);
        synod.transaction(this::write);
        assertOutcome(Outcome.COMMITTED, 1);
    }

    @ParameterizedTest
    @NullSource
    @ValueSource(ints = {1, 99})
    void mismatchedReplyToEndIsResolved(Integer seq) throws SQLException {
        proxy.onReplyTo("end", reply -> List.of(asError(reply, "failed").put("seq", seq)));
        synod.transaction(this::write);
        assertOutcome(Outcome.COMMITTED, 1);
    }

    /** Runs a transaction on a new thread. The agent's reply to its commit waits for {@link #mayReply}. */
    private Thread runUntilCommitted(Runnable transaction) throws Exception {
        proxy.onReplyTo("end", reply -> {
            hasCommitted.complete(null);
            mayReply.join();
            return List.of(reply);
        });
        Thread thread = new Thread(transaction);
        thread.start();
        hasCommitted.get();
        return thread;
    }

    private int write() throws SQLException {
        attempts.add(Transaction.current().orElseThrow());
        assertThat(attempts).extracting(Transaction::outcome).containsOnly(Outcome.PENDING);
        return pool.enlist().createStatement().executeUpdate("INSERT INTO log VALUES ('work')");
    }

    private void assertOutcome(Outcome outcome, int rowCount) {
        assertThat(attempts).extracting(Transaction::outcome).containsOnly(outcome);
        // The lock waits for prepared branches.
        jdbc.execute("BEGIN; LOCK TABLE log; COMMIT");
        assertThat(jdbc.queryForList("SELECT name FROM log")).hasSize(rowCount);
    }
}
