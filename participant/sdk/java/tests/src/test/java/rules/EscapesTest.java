package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.UsageException;
import example.synod.spring.SynodTransactional;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.PriorityBlockingQueue;
import java.util.concurrent.ScheduledExecutorService;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.AsyncConfigurer;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.scheduling.concurrent.ConcurrentTaskScheduler;
import org.springframework.scheduling.concurrent.SimpleAsyncTaskScheduler;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;
import org.springframework.scheduling.support.PeriodicTrigger;
import org.springframework.test.annotation.DirtiesContext;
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

    @Autowired
    BeanFactory beans;

    @Autowired
    TransactionTemplate local;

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

        @Bean
        Executor lambda() {
            return task -> new Thread(task).start();
        }

        @Bean
        ExecutorService singleThread() {
            return Executors.newSingleThreadExecutor();
        }

        @Bean
        ThreadPoolExecutor threadPool() {
            return (ThreadPoolExecutor) Executors.newFixedThreadPool(1);
        }

        @Bean
        ForkJoinPool forkJoin() {
            return new ForkJoinPool(1);
        }

        @Bean
        ScheduledExecutorService timer() {
            return Executors.newScheduledThreadPool(1);
        }

        @Bean
        ThreadPoolExecutor ordered() {
            return new ThreadPoolExecutor(0, 1, 1, TimeUnit.SECONDS, new PriorityBlockingQueue<>());
        }

        @Bean
        ThreadPoolTaskScheduler poolScheduler() {
            return new ThreadPoolTaskScheduler();
        }

        @Bean
        SimpleAsyncTaskScheduler simpleScheduler() {
            return new SimpleAsyncTaskScheduler();
        }

        @Bean
        ConcurrentTaskScheduler concurrentScheduler() {
            return new ConcurrentTaskScheduler(timer());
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
        @Transactional
        CompletableFuture<Integer> insertLocally(int number) {
            return insert(number);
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

    @EnableAsync
    @Import(Tasks.class)
    static class AsyncTasks {}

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

    @ParameterizedTest
    @ValueSource(strings = {"", "jpa"})
    void errorOfATransactionalTaskHasTheRemedyAsItsCause(String libraries) {
        Boot.with(libraries)
                .withPropertyValues("spring.jpa.properties.hibernate.cache.use_second_level_cache=false")
                .withBean(DataSource.class, () -> Databases.pool(URL))
                .withUserConfiguration(AsyncTasks.class)
                .run(started -> {
                    Synod client = started.getBean(Synod.class);
                    Tasks ownTasks = started.getBean(Tasks.class);
                    assertThatThrownBy(() -> client.transaction(
                                    () -> ownTasks.insertLocally(1).get()))
                            .rootCause()
                            .isInstanceOf(UsageException.class)
                            .hasMessageContainingAll("on another thread", "Synod.outside");
                });
        assertThat(rows()).isEmpty();
    }

    @ParameterizedTest
    @ValueSource(strings = {"lambda", "singleThread", "threadPool", "forkJoin", "timer", "poolScheduler"})
    void taskOfAnyExecutorBeanFailsItsSubmitter(String name) {
        assertTaskEscapes(beans.getBean(name, Executor.class)::execute);
    }

    @Test
    void everyWayToSubmitATaskOnceIsGuarded() {
        ThreadPoolExecutor pool = beans.getBean("threadPool", ThreadPoolExecutor.class);
        assertTaskEscapes(pool::submit);
        assertTaskEscapes(task -> pool.submit(Executors.callable(task)));
        assertTaskEscapes(task ->
                beans.getBean("timer", ScheduledExecutorService.class).schedule(task, 1, TimeUnit.MILLISECONDS));
        List<Callable<Integer>> inserts = List.of(() -> db.update(INSERT, 1));
        assertThatThrownBy(() -> synod.transaction(() -> pool.invokeAll(inserts)))
                .isInstanceOf(UsageException.class);

        ForkJoinPool forkJoin = beans.getBean("forkJoin", ForkJoinPool.class);
        assertTaskEscapes(task -> forkJoin.schedule(task, 1, TimeUnit.MILLISECONDS));
        assertTaskEscapes(task -> forkJoin.submitWithTimeout(Executors.callable(task), 1, TimeUnit.MINUTES, null));
        assertThatThrownBy(() -> synod.transaction(() -> forkJoin.invokeAllUninterruptibly(inserts)))
                .isInstanceOf(UsageException.class);
    }

    @ParameterizedTest
    @ValueSource(strings = {"poolScheduler", "simpleScheduler", "concurrentScheduler"})
    void scheduledTaskFailsItsSubmitterUnlessItRecurs(String name) throws Exception {
        TaskScheduler scheduler = beans.getBean(name, TaskScheduler.class);
        assertTaskEscapes(task -> scheduler.schedule(task, Instant.now()));

        var runs = new CountDownLatch(2);
        Runnable recurring = () -> {
            db.update(INSERT, 1);
            runs.countDown();
        };
        Duration period = Duration.ofHours(1);
        synod.transaction(() -> {
            var atFixedRate = scheduler.scheduleAtFixedRate(recurring, period);
            var triggered = scheduler.schedule(recurring, new PeriodicTrigger(period));
            assertThat(runs.await(1, TimeUnit.MINUTES)).isTrue();
            atFixedRate.cancel(false);
            return triggered.cancel(false);
        });
    }

    record RankedTask(int rank) implements Runnable, Comparable<RankedTask> {
        @Override
        public void run() {}

        @Override
        public int compareTo(RankedTask other) {
            return Integer.compare(rank, other.rank);
        }
    }

    @Test
    void queueWithPrioritiesCanCompareItsTasks() {
        synod.transaction(() -> {
            beans.getBean("ordered", Executor.class).execute(new RankedTask(1));
            return null;
        });
    }

    @Test
    void noScopeBeginsInATaskWhileItsSubmittersLocalTransactionIsOpen() {
        var hasEnded = new CompletableFuture<Void>();
        CompletableFuture<Void> late = local.execute(status -> {
            submit(() -> assertEnclosed(synod)).join();
            assertThatThrownBy(() -> tasks.insertGlobally(1).join()).hasCauseInstanceOf(UsageException.class);
            submit(() -> synod.outside(() -> synod.transaction(() -> null))).join();
            synod.outside(() -> tasks.insertGlobally(3).join());
            return submit(() -> {
                hasEnded.join();
                synod.transaction(() -> db.update(INSERT, 5));
            });
        });
        local.executeWithoutResult(status -> {
            hasEnded.complete(null);
            late.join();
        });
        assertThat(rows()).containsExactly(3, 4, 5);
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

    private CompletableFuture<Void> submit(Runnable task) {
        return CompletableFuture.runAsync(task, workers);
    }

    private void assertTaskEscapes(Consumer<Runnable> executor) {
        assertEscapes(() -> CompletableFuture.runAsync(() -> db.update(INSERT, 1), executor::accept)
                .exceptionally(error -> null)
                .join());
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
