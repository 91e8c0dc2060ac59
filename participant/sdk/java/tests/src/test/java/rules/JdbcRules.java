package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.awaitility.Awaitility.await;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.AbortedException;
import example.synod.Event;
import example.synod.InDoubtException;
import example.synod.RegisteredPool;
import example.synod.Step;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.UsageException;
import example.synod.Work;
import example.synod.pool.ConnectionPool;
import java.io.IOException;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CyclicBarrier;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.BeanUtils;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.DriverManagerDataSource;

/** The guards of the core, without Spring's transactions. */
abstract class JdbcRules {
    final Synod synod = Synod.builder().build();
    final String database;
    final HikariDataSource original;
    final RegisteredPool pool;
    final JdbcTemplate jdbc;

    JdbcRules(String database, String url) {
        this.database = database;
        this.original = Databases.pool(url);
        this.pool = Synod.register(original, database);
        this.jdbc = new JdbcTemplate(pool);
        jdbc.execute("CREATE TABLE IF NOT EXISTS log (name VARCHAR(50) PRIMARY KEY)");
        jdbc.execute("DELETE FROM log");
    }

    /** Returns the name of a new schema, which MySQL calls a database. */
    abstract String createSchema();

    @AfterEach
    void close() throws IOException {
        synod.close();
        pool.close();
    }

    @Test
    void unenlistedStatementsFailTheScope() throws SQLException {
        assertRejected("call enlist", this::log);
        try (Connection earlier = pool.getConnection();
                PreparedStatement prepared = earlier.prepareStatement("INSERT INTO log VALUES ('prepared')")) {
            assertRejected("borrowed outside it", () -> write(earlier, "earlier"));
            assertRejected("borrowed outside it", prepared::execute);
        }
        try (Connection unregistered = original.getConnection()) {
            assertRejected("would survive an abort", () -> synod.publish(unregistered, new Event("topic", null, "")));
        }
    }

    @Test
    void enlistedConnectionIsRejectedOutsideAndOnAnotherThread() {
        assertRejected("get another connection", () -> {
            Connection enlisted = pool.enlist();
            synod.outside(() -> write(enlisted, "outside"));
        });
        assertRejected("on another thread", () -> {
            Connection enlisted = pool.enlist();
            var task = new FutureTask<>(() -> write(enlisted, "thread"));
            new Thread(task).start();
            task.get();
        });
    }

    @Test
    void schemaBelongsToTheConnectionThatSelectedIt() throws SQLException {
        String schema = createSchema();
        jdbc.execute("CREATE TABLE " + schema + ".log (name VARCHAR(50) PRIMARY KEY)");
        synod.transaction(() -> {
            Connection tenant = pool.enlist();
            if (database.equals("postgres")) tenant.setSchema(schema);
            else tenant.setCatalog(schema);
            write(tenant, "first");
            write(pool.enlist(), "shared");
            Savepoint savepoint = tenant.setSavepoint();
            write(tenant, "undone");
            tenant.rollback(savepoint);
            return write(tenant, "second");
        });
        assertThat(jdbc.queryForList("SELECT name FROM " + schema + ".log ORDER BY name", String.class))
                .containsExactly("first", "second");
        assertThat(log()).containsExactly("shared");
    }

    @ParameterizedTest
    @ValueSource(strings = {"BEGIN", "start transaction", "ROLLBACK AND CHAIN"})
    void rawTransactionFailsTheScope(String sql) {
        assertRejected("with SQL", () -> pool.enlist().createStatement().execute(sql));
        assertRejected("with SQL", () -> pool.enlist().createStatement().addBatch(sql));
        assertRejected("with SQL", () -> pool.enlist().prepareStatement(sql).execute());
    }

    @Test
    void connectionWhoseRollbackWasRejectedIsNotLentAgain() throws SQLException {
        try (Connection earlier = pool.getConnection();
                Statement statement = earlier.createStatement()) {
            statement.execute("BEGIN");
            write(earlier, "undone");
            synod.outside(() -> {
                assertRejected("borrowed outside it", () -> statement.execute("ROLLBACK"));
                return null;
            });
        }
        assertThat(log()).isEmpty();
    }

    @Test
    void innerTransactionInDoubtIsNotTheOuterOutcome() throws NoSuchMethodException {
        var constructor = InDoubtException.class.getDeclaredConstructor(String.class, Object.class);
        InDoubtException inner = BeanUtils.instantiateClass(constructor, "inner", new IOException());
        Work<?, RuntimeException> independent = () -> {
            throw inner;
        };
        assertThatThrownBy(() -> synod.transaction(() -> synod.outside(independent)))
                .isInstanceOf(AbortedException.class)
                .hasCause(inner);
    }

    @Test
    void branchesThatHoldEverySlotEachRunAnotherTransaction() throws Exception {
        TransactionOptions options = TransactionOptions.DEFAULTS.withDeadline(Duration.ofSeconds(60));
        Work<Integer, SQLException> insert =
                () -> write(pool.enlist(), UUID.randomUUID().toString());
        CyclicBarrier allEnlisted = new CyclicBarrier(2);
        Callable<Object> request = () -> synod.transaction(options, () -> {
            insert.run();
            allEnlisted.await();
            return synod.outside(() -> synod.transaction(options, insert));
        });
        var other = new FutureTask<>(request);
        new Thread(other).start();
        request.call();
        other.get();
        await().atMost(Duration.ofSeconds(30)).until(() -> log().size() == 4);
    }

    @Test
    void blockedOutsideWorkDoesNotCommitAfterAnInterrupt() {
        Work<?, SQLException> work = () -> {
            write(pool.enlist(), "contended");
            return synod.outside(() -> {
                try (Connection connection = pool.getConnection()) {
                    Thread.currentThread().interrupt();
                    return write(connection, "contended");
                } finally {
                    Thread.interrupted();
                }
            });
        };
        TransactionOptions options = TransactionOptions.DEFAULTS.withDeadline(Duration.ofSeconds(5));
        assertThatThrownBy(() -> synod.transaction(options, work)).hasStackTraceContaining("the deadline is near");
        assertThat(log()).isEmpty();
    }

    @Test
    void transactionInsideAnotherIsRejected() {
        assertRejected("started inside another", () -> synod.transaction(() -> write(pool.enlist(), "inner")));
    }

    @Test
    void localTransactionThatIsClosedWithoutACommitFailsTheScope() {
        assertRejected("left it open", () -> {
            try (Connection connection = pool.enlist()) {
                connection.setAutoCommit(false);
                write(connection, "half");
            }
        });
    }

    @Test
    void savepointUndoesOnlyTheWritesOfItsOwnConnection() throws SQLException {
        assertRejected("would undo the statements of another", () -> {
            Connection connection = pool.enlist();
            Savepoint savepoint = connection.setSavepoint();
            write(pool.enlist(), "other");
            connection.rollback(savepoint);
        });
        synod.transaction(() -> {
            Connection connection = pool.enlist();
            Savepoint savepoint = connection.setSavepoint();
            write(connection, "undone");
            connection.rollback(savepoint);
            return write(connection, "kept");
        });
        assertThat(log()).containsExactly("kept");
    }

    @Test
    void futureThatIsRunningOrHasFailedPreventsTheCommit() {
        for (Future<?> future : List.of(new CompletableFuture<>(), CompletableFuture.failedFuture(new IOException()))) {
            Work<?, SQLException> work = () -> {
                write(pool.enlist(), "debit");
                return future;
            };
            assertThatThrownBy(() -> synod.transaction(work)).hasMessageContaining("future");
        }
        assertThat(log()).isEmpty();
    }

    @Test
    void outsideDoesNotWaitForTheDeadlineToReleaseItsOwnBranchsLock() {
        Work<?, SQLException> work = () -> {
            write(pool.enlist(), "contended");
            return synod.outside(() -> jdbc.update("INSERT INTO log VALUES ('contended')"));
        };
        TransactionOptions options = TransactionOptions.DEFAULTS.withDeadline(Duration.ofSeconds(5));
        assertThatThrownBy(() -> synod.transaction(options, work)).hasStackTraceContaining("the deadline is near");
        assertThat(log()).isEmpty();
    }

    @Test
    void fiftyBranchesThatEachRunABarrierAllFinish() throws Exception {
        TransactionOptions options = TransactionOptions.DEFAULTS.withDeadline(Duration.ofSeconds(60));
        Work<Integer, SQLException> insert =
                () -> write(pool.enlist(), UUID.randomUUID().toString());
        Callable<Object> request = () -> synod.transaction(options, () -> {
            insert.run();
            String step = Transaction.current().orElseThrow().gtid() + "/1/1/1";
            return synod.outside(() -> synod.barrier(pool, step, Step.Phase.TRY, 1, Integer.class, insert));
        });
        ExecutorService threads = Executors.newCachedThreadPool();
        try {
            for (Future<?> result : threads.invokeAll(Collections.nCopies(50, request))) result.get();
        } finally {
            threads.shutdown();
        }
        await().atMost(Duration.ofSeconds(30)).until(() -> log().size() == 100);
    }

    @Test
    void poolKeepsItsWholeLimitOutsideAScope() throws SQLException {
        try (Connection first = pool.getConnection();
                Connection second = pool.getConnection();
                Connection third = pool.getConnection()) {
            assertThat(write(first, "1") + write(second, "2") + write(third, "3"))
                    .isEqualTo(3);
        }
    }

    @Test
    void registrationNamesWhatItRejects() {
        assertThatThrownBy(() -> Synod.register(original)).hasMessageContaining("registered already");
        assertThatThrownBy(() -> Synod.register(new DelegatingDataSource(original)))
                .hasMessageContaining("DelegatingDataSource");
        HikariDataSource single = new HikariDataSource();
        single.setMaximumPoolSize(1);
        assertThatThrownBy(() -> Synod.register(single)).hasMessageContaining("allow at least 2");
    }

    @Test
    void anotherPoolWorksThroughItsAdapter() throws SQLException {
        RegisteredPool other = registerUnpooled("");
        synod.transaction(() -> write(other.enlist(), "other"));
        assertThat(log()).containsExactly("other");
    }

    /** Asserts that a misuse aborts the transaction, although the work swallows its error. */
    void assertRejected(String message, Executable misuse) {
        Work<?, SQLException> work = () -> {
            write(pool.enlist(), "enlisted");
            return catchThrowable(misuse::execute);
        };
        assertThatThrownBy(() -> synod.transaction(work))
                .isInstanceOf(UsageException.class)
                .hasMessageContaining(message);
        assertThat(log()).isEmpty();
    }

    RegisteredPool registerUnpooled(String options) {
        var source = new DriverManagerDataSource(
                original.getJdbcUrl() + options, original.getUsername(), original.getPassword());
        return Synod.register(ConnectionPool.of(source, Integer.MAX_VALUE), database);
    }

    List<String> log() {
        return jdbc.queryForList("SELECT name FROM log", String.class);
    }

    static int write(Connection connection, String name) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            return statement.executeUpdate("INSERT INTO log VALUES ('" + name + "')");
        }
    }
}
