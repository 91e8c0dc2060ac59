package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.awaitility.Awaitility.await;

import example.synod.AbortedException;
import example.synod.InDoubtException;
import example.synod.RegisteredPool;
import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.Work;
import java.io.IOException;
import java.sql.Connection;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.BeanUtils;

/** The limits on the wait for a pool, and its reports to the agent. */
class ContentionTest {
    static final String URL = Databases.postgres("contention");
    /** Longer than the deadline of any test's transaction. */
    static final int NEVER_MS = 600_000;

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    final RegisteredPool pool = Synod.register(Databases.pool("postgresql", URL, 2));
    final ExecutorService threads = Executors.newCachedThreadPool();
    final CompletableFuture<Void> slotRelease = new CompletableFuture<>();
    final AgentProxy proxy;
    final Synod synod;

    ContentionTest() throws IOException {
        proxy = new AgentProxy(agent.socket());
        synod = Synod.builder().agent(proxy.address()).build();
        setLockTimeout(NEVER_MS);
    }

    @AfterEach
    void close() throws Exception {
        slotRelease.complete(null);
        threads.shutdown();
        assertThat(threads.awaitTermination(1, TimeUnit.MINUTES)).isTrue();
        synod.close();
        proxy.close();
        pool.close();
    }

    @Test
    void waitForASlotEndsAtTheLockTimeout() throws Exception {
        holdOnlySlot();
        setLockTimeout(100);
        assertThatThrownBy(() -> synod.transaction(this::enlistAndIgnoreError))
                .isInstanceOf(RetryableException.class)
                .hasMessageContaining("lock_timeout_ms");
        assertThat(proxy.requests("pool_wait")).isEmpty();
    }

    @Test
    void waitForAnExhaustedPoolEndsAtTheLockTimeout() throws Exception {
        setLockTimeout(1);
        for (DataSource original : List.<DataSource>of(Databases.pool(URL), Databases.druid(URL))) {
            try (RegisteredPool exhausted = Synod.register(original);
                    Connection first = exhausted.getConnection();
                    Connection second = exhausted.getConnection();
                    Connection third = exhausted.getConnection()) {
                // The agent reports a wait that lasts until the deadline with a message of its own.
                assertThatThrownBy(
                                () -> synod.transaction(() -> exhausted.enlist().createStatement()))
                        .isInstanceOf(RetryableException.class)
                        .hasMessageStartingWith("java.sql.SQLTransientConnectionException");
            }
        }
    }

    @Test
    void waiterReportsTheHoldersUntilItIsTheVictim() throws Exception {
        String holder = holdOnlySlot();
        proxy.onReplyTo("pool_wait", reply -> {
            boolean isFirst = proxy.requests("pool_wait").size() == 1;
            return List.of(isFirst ? reply : AgentProxy.asError(reply, "retry").put("reason", "deadlock"));
        });
        assertThatThrownBy(() -> synod.transaction(this::lockAndEnlist))
                .isInstanceOf(RetryableException.class)
                .hasMessageContaining("from the proxy");
        assertThat(proxy.requests("pool_wait"))
                .extracting(request -> request.at("/holders/0").asText())
                .containsExactly(holder, holder);
    }

    @Test
    void victimIsNotRetriedIfAnIndependentTransactionIsInDoubt() throws NoSuchMethodException {
        var constructor = InDoubtException.class.getDeclaredConstructor(String.class, Object.class);
        Work<?, RuntimeException> work = () -> {
            throw BeanUtils.instantiateClass(constructor, "inner", new IOException());
        };
        proxy.onReplyTo(
                "end", reply -> List.of(AgentProxy.asError(reply, "retry").put("reason", "deadlock")));
        TransactionOptions options = TransactionOptions.DEFAULTS.withMaxAttempts(2);
        assertThatThrownBy(() -> synod.transaction(options, work)).isExactlyInstanceOf(AbortedException.class);
        assertThat(proxy.requests("begin")).hasSize(1);
    }

    @Test
    void overloadedPoolRejectsANewTransactionAndServesItsWaiter() throws Exception {
        holdOnlySlot();
        proxy.onReplyTo("pool_wait", reply -> List.of(reply.put("delay_ms", NEVER_MS)));
        proxy.onReplyTo("retry", reply -> List.of(reply.retain("seq")));
        Future<?> waiter = threads.submit(() -> synod.transaction(this::lockAndEnlist));
        await().atMost(Duration.ofMinutes(1))
                .until(() -> !proxy.requests("pool_wait").isEmpty());

        setLockTimeout(1);
        TransactionOptions options = TransactionOptions.DEFAULTS.withMaxAttempts(2);
        assertThatThrownBy(() -> synod.transaction(options, this::enlistAndIgnoreError))
                .isInstanceOfSatisfying(
                        RetryableException.class,
                        error -> assertThat(error.reason()).isEqualTo("overload"));
        assertThat(proxy.requests("retry").get(0).path("overloaded").asBoolean())
                .isTrue();
        slotRelease.complete(null);
        waiter.get();
    }

    private void setLockTimeout(int timeoutMs) {
        proxy.onReplyTo("begin", reply -> List.of(reply.put("lock_timeout_ms", timeoutMs)));
    }

    /** Returns the gtid of a transaction on another thread. */
    private String holdOnlySlot() throws Exception {
        var gtid = new CompletableFuture<String>();
        threads.submit(() -> synod.transaction(() -> {
            pool.enlist().createStatement();
            gtid.complete(Transaction.current().orElseThrow().gtid());
            return slotRelease.join();
        }));
        return gtid.get(1, TimeUnit.MINUTES);
    }

    private Throwable enlistAndIgnoreError() {
        return catchThrowable(() -> pool.enlist().createStatement());
    }

    private Throwable lockAndEnlist() {
        Transaction.current().orElseThrow().lock("contention");
        return enlistAndIgnoreError();
    }
}
