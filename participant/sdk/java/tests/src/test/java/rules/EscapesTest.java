package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.UsageException;
import example.synod.spring.SynodTransactional;
import jakarta.annotation.Resource;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.AsyncConfigurer;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionTemplate;

/** Work that would escape its transaction fails before it writes, and innocent work does not. */
@SpringBootTest(
        classes = EscapesTest.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.NONE,
        properties = "logging.level.root=warn")
@DirtiesContext
class EscapesTest {
    static final String URL = Databases.postgres("escapes");
    static final String INSERT = "INSERT INTO numbers VALUES (?)";
    static final AtomicInteger DECORATED_COUNT = new AtomicInteger();

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @Autowired
    Synod synod;

    @Autowired
    JdbcTemplate db;

    @Autowired
    Tasks tasks;

    @Autowired
    @Qualifier("workers")
    Executor workers;

    @EnableAutoConfiguration
    @EnableAsync
    @Import(Tasks.class)
    static class Application implements AsyncConfigurer {
        @Bean
        DataSource dataSource() {
            return Databases.pool("postgresql", URL, 5);
        }

        /** Its only thread serves every request. */
        @Bean
        ThreadPoolTaskExecutor workers() {
            ThreadPoolTaskExecutor executor = new ThreadPoolTaskExecutor();
            executor.setTaskDecorator(task -> {
                DECORATED_COUNT.incrementAndGet();
                return task;
            });
            return executor;
        }

        /** This executor is not a bean. */
        @Override
        public Executor getAsyncExecutor() {
            return new SimpleAsyncTaskExecutor();
        }
    }

    static class Tasks {
        @Autowired
        JdbcTemplate db;

        @Async
        CompletableFuture<Integer> insert(int number) {
            return CompletableFuture.completedFuture(db.update(INSERT, number));
        }

        @Async
        @Transactional(propagation = Propagation.REQUIRES_NEW)
        CompletableFuture<Integer> insertAlone(int number) {
            return insert(number);
        }

        @Async
        @SynodTransactional
        CompletableFuture<Integer> insertGlobally(int number) {
            Transaction.current().orElseThrow().afterCommit(() -> db.update(INSERT, number + 1));
            return insert(number);
        }
    }

    @BeforeEach
    void reset() {
        db.execute("DROP TABLE IF EXISTS numbers; CREATE TABLE numbers (n INT)");
    }

    @Test
    void taskOfAnExecutorOrAsyncMethodFailsItsSubmitter() {
        int decoratedCount = DECORATED_COUNT.get();
        assertEscapes(() ->
                submit(() -> db.update(INSERT, 1)).exceptionally(error -> null).join());
        assertEscapes(() -> tasks.insert(1).exceptionally(error -> 0).join());
        assertEscapes(() -> submit(() -> tasks.insert(1).join())
                .exceptionally(error -> null)
                .join());
        assertThat(DECORATED_COUNT).hasValue(decoratedCount + 2);
    }

    @Test
    void taskThatOutlivesItsSubmitterFails() {
        var hasEnded = new CompletableFuture<Void>();
        Runnable late = () -> {
            hasEnded.join();
            db.update(INSERT, 1);
        };
        var submitted = synod.transaction(() -> List.of(submit(late))).value();
        hasEnded.complete(null);
        assertThatThrownBy(submitted.get(0)::join).hasCauseInstanceOf(UsageException.class);
        assertThat(rows()).isEmpty();
    }

    @Test
    void taskMayCommitAloneIfItSaysSo() {
        synod.transaction(() -> {
            submit(() -> synod.outside(() -> db.update(INSERT, 1))).join();
            synod.outside(() -> tasks.insert(2).join());
            tasks.insertAlone(3).join();
            tasks.insertGlobally(4).join();
            Transaction.current()
                    .orElseThrow()
                    .afterCommit(() -> tasks.insert(6).join());
            return null;
        });
        assertThat(rows()).containsExactly(1, 2, 3, 4, 5, 6);
    }

    @Test
    void sharedThreadServesOtherRequestsWhileAScopeIsOpen() {
        synod.transaction(() -> {
            submit(() -> {}).join();
            return CompletableFuture.supplyAsync(
                            () -> submit(() -> db.update(INSERT, 1)).join())
                    .join();
        });
        assertThat(rows()).containsExactly(1);
    }

    @Test
    void noScopeBeginsInALocalTransactionOfJdbc() throws Exception {
        try (RegisteredPool pool = Synod.register(Databases.pool(URL));
                Synod plain = Synod.builder().build();
                Connection connection = pool.getConnection()) {
            connection.setAutoCommit(false);
            assertEnclosed(plain);
            assertEnclosed(synod);
            plain.outside(() -> plain.transaction(() -> null));
            CompletableFuture.runAsync(() -> plain.transaction(() -> null)).join();
            connection.commit();
            plain.transaction(() -> null);
            execute(connection, "SELECT 1");
            assertEnclosed(plain);

            connection.setAutoCommit(true);
            execute(connection, "BEGIN");
            assertEnclosed(plain);
            execute(connection, "ROLLBACK");
            plain.transaction(() -> null);
        }
    }

    @Test
    void withoutAutocommitNoScopeBeginsAfterAWriteButAfterARead() throws Exception {
        HikariDataSource original = Databases.pool(URL);
        original.setAutoCommit(false);
        try (RegisteredPool pool = Synod.register(original);
                Synod plain = Synod.builder().build()) {
            try (Connection connection = pool.getConnection()) {
                connection.prepareStatement("SELECT count(*) FROM numbers").execute();
                plain.transaction(() -> null);
                connection.prepareStatement("INSERT INTO numbers VALUES (1)").execute();
                assertEnclosed(plain);
            }
            plain.transaction(() -> null);
        }
    }

    record JdbcUser(DataSourceTransactionManager manager) {}

    record JpaUser(JpaTransactionManager manager) {}

    static class NamedUser {
        @Resource
        DataSourceTransactionManager transactionManager;
    }

    @Test
    void transactionManagerCanBeInjectedByItsClass() {
        Boot.with("")
                .withBean(JdbcUser.class)
                .withBean(NamedUser.class)
                .withBean(DataSource.class, () -> Databases.pool(URL))
                .run(started -> {
                    DataSourceTransactionManager manager = started.getBean(JdbcUser.class).manager;
                    assertThat(started.getBean(NamedUser.class).transactionManager)
                            .isSameAs(manager);
                    assertThat(started.getBean(DataSourceTransactionManager.class))
                            .isSameAs(manager);

                    var jdbc = started.getBean(JdbcTemplate.class);
                    var byClass = new TransactionTemplate(manager);
                    var byInterface = new TransactionTemplate(started.getBean(PlatformTransactionManager.class));
                    Synod client = started.getBean(Synod.class);
                    byClass.execute(status -> jdbc.update(INSERT, 1));
                    client.transaction(
                            () -> byInterface.execute(outer -> byClass.execute(inner -> jdbc.update(INSERT, 2))));
                    assertThatThrownBy(
                                    () -> client.transaction(() -> byClass.execute(status -> jdbc.update(INSERT, 3))))
                            .hasMessageContaining("as PlatformTransactionManager");
                });
        assertThat(rows()).containsExactly(1, 2);

        Boot.with("jpa")
                .withBean(JpaUser.class)
                .withBean(DataSource.class, () -> Databases.pool(URL))
                .run(started -> assertThat(
                                started.getBean(JpaUser.class).manager.getDataSource())
                        .isNotNull());
    }

    private CompletableFuture<Void> submit(Runnable task) {
        return CompletableFuture.runAsync(task, workers);
    }

    private void assertEscapes(Runnable work) {
        assertThatThrownBy(() -> synod.transaction(() -> {
                    work.run();
                    return null;
                }))
                .isInstanceOf(UsageException.class)
                .hasMessageContainingAll("on another thread", "Synod.outside");
        assertThat(rows()).isEmpty();
    }

    private static void assertEnclosed(Synod client) {
        assertThatThrownBy(() -> client.transaction(() -> null))
                .isInstanceOf(UsageException.class)
                .hasMessageContaining("cannot begin inside a local one");
    }

    private static void execute(Connection connection, String sql) throws SQLException {
        connection.createStatement().execute(sql);
    }

    private List<Integer> rows() {
        return db.queryForList("SELECT n FROM numbers ORDER BY n", Integer.class);
    }
}
