package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import example.synod.AbortedException;
import example.synod.Event;
import example.synod.JoinMode;
import example.synod.RetryableException;
import example.synod.Step;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.UsageException;
import example.synod.spring.Outbox;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodRequestInterceptor;
import example.synod.spring.SynodTransactional;
import example.synod.testing.TestCalls;
import jakarta.servlet.Filter;
import java.io.IOException;
import java.sql.Connection;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.stream.Stream;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.mock.http.client.MockClientHttpResponse;
import org.springframework.mock.web.MockHttpServletResponse;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.test.web.servlet.request.MockMvcRequestBuilders;
import org.springframework.test.web.servlet.setup.MockMvcBuilders;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.context.WebApplicationContext;

/** The cases that run both with a real agent and in test mode, so that the two cannot drift apart. */
@SpringBootTest(
        classes = ModeCases.Application.class,
        properties = {
            "logging.level.root=warn",
            "spring.jpa.hibernate.ddl-auto=create",
            "spring.jpa.properties.hibernate.cache.use_second_level_cache=false"
        })
@Transactional
abstract class ModeCases {
    /** What hooks, listeners, confirms and cancels have done. */
    static final List<String> EVENTS = new CopyOnWriteArrayList<>();

    @Autowired
    Service service;

    @Autowired
    Synod synod;

    @Autowired
    JdbcTemplate jdbc;

    @Autowired
    Outbox outbox;

    @Autowired
    Step.Runner<Integer, Integer> payment;

    @Autowired
    WebApplicationContext context;

    @EnableAutoConfiguration
    @Import(Service.class)
    static class Application {
        @Bean
        Step.Runner<Integer, Integer> payment(Synod synod) {
            return synod.step("payment", Integer.class, Integer.class, new Payment());
        }
    }

    static class Payment implements Step<Integer, Integer> {
        @Override
        public Integer onTry(Context step, Integer amount) {
            return amount * 10;
        }

        @Override
        public void onConfirm(Context step, Integer amount, Integer output) {
            EVENTS.add("confirm " + amount + " " + output);
        }

        @Override
        public void onCancel(Context step, Integer amount) {
            EVENTS.add("cancel " + amount);
        }
    }

    record Entry(String name) {}

    @RestController
    static class Service {
        private final JdbcTemplate jdbc;

        Service(JdbcTemplate jdbc) {
            this.jdbc = jdbc;
            jdbc.execute("CREATE TABLE IF NOT EXISTS log (name VARCHAR(50) PRIMARY KEY)");
        }

        @SynodTransactional
        @Transactional
        void global(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional
        void globalWithoutLocal(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional(maxAttempts = 2)
        @Transactional
        void retrying(Executable work) throws Throwable {
            work.execute();
        }

        @Transactional
        void local(Executable work) throws Throwable {
            work.execute();
        }

        @SynodListener("entries")
        @Transactional
        void consume(Entry entry) throws IOException {
            jdbc.update("INSERT INTO log VALUES (?)", entry.name);
            if (entry.name.equals("failing")) throw new IOException("the consumer failed");
        }

        @SynodListener(value = "imports", batch = true)
        @Transactional
        void importAll(List<Entry> entries) {
            List<Object[]> rows = new ArrayList<>();
            for (Entry entry : entries) rows.add(new Object[] {entry.name()});
            jdbc.batchUpdate("INSERT INTO log VALUES (?)", rows);
        }

        @SynodJoin
        @PostMapping("/{status}")
        ResponseEntity<Void> respond(@PathVariable int status) {
            jdbc.update("INSERT INTO log VALUES (?)", "status " + status);
            Transaction.current().orElseThrow().afterCommit(() -> EVENTS.add("hook " + status));
            if (status == 500) throw new IllegalStateException();
            return ResponseEntity.status(status).build();
        }

        @SynodJoin
        @PostMapping("/refusal")
        String refuse() {
            jdbc.update("INSERT INTO log VALUES ('refused')");
            Transaction.current().orElseThrow().setRollbackOnly();
            return "sold out";
        }

        @SynodJoin(JoinMode.OPTIONAL)
        @PostMapping("/optional")
        void optional() {}

        @ExceptionHandler
        ResponseEntity<Void> fail(IllegalStateException error) {
            return ResponseEntity.internalServerError().build();
        }
    }

    /** Lets the consumers, confirms, cancels and hooks run, after which the condition must hold. */
    abstract void runHandlers(Callable<Boolean> condition) throws Exception;

    /** Calls a route that joins, as a test does at this level. */
    abstract MockHttpServletResponse callRoute(String path) throws Exception;

    /** Returns whether the cases run in the test's transaction. A subclass's annotation would not apply to them. */
    boolean keepsTestTransaction() {
        return false;
    }

    @BeforeEach
    void reset() {
        if (TestTransaction.isActive() && !keepsTestTransaction()) TestTransaction.end();
        jdbc.execute("DELETE FROM log");
        EVENTS.clear();
    }

    void write(String name) {
        jdbc.update("INSERT INTO log VALUES (?)", name);
    }

    List<String> log() {
        return jdbc.queryForList("SELECT name FROM log ORDER BY name", String.class);
    }

    void publish(String name) {
        outbox.publish(new Event("entries", "key", new Entry(name)));
    }

    void publishImports(String... names) {
        List<Event> events = new ArrayList<>();
        for (String name : names) events.add(new Event("imports", "acme", new Entry(name)));
        outbox.publishMany(events);
    }

    void abort(Executable work) {
        assertThatThrownBy(() -> service.global(() -> {
                    work.execute();
                    throw new IOException("abort");
                }))
                .hasMessage("abort");
    }

    /** Runs work in a savepoint, and rolls back to that. */
    void undo(Runnable work) {
        jdbc.execute((ConnectionCallback<Void>) connection -> {
            var savepoint = connection.setSavepoint("own");
            work.run();
            connection.rollback(savepoint);
            return null;
        });
    }

    MockHttpServletResponse post(String path, Map<String, String> headers) throws Exception {
        var request = MockMvcRequestBuilders.post(path);
        headers.forEach(request::header);
        return MockMvcBuilders.webAppContextSetup(context)
                .addFilters(context.getBean("synodJoinFilter", Filter.class))
                .build()
                .perform(request)
                .andReturn()
                .getResponse();
    }

    MockHttpServletResponse postInTransaction(String path) throws Exception {
        return TestCalls.callRoute(
                synod,
                "POST",
                headers -> post(path, headers),
                MockHttpServletResponse::getStatus,
                MockHttpServletResponse::getHeader);
    }

    /** Calls a stub, which votes only if the request carries a transaction. Returns the call's id. */
    String callStub(int status) {
        RestClient stub = RestClient.builder()
                .requestInterceptor(new SynodRequestInterceptor())
                .requestInterceptor((request, body, execution) -> {
                    var response = new MockClientHttpResponse(new byte[0], HttpStatusCode.valueOf(status));
                    if (status < 300) {
                        response.getHeaders().setAll(TestCalls.vote(synod, "POST", request.getHeaders()::getFirst));
                    }
                    return response;
                })
                .build();
        return stub.post()
                .uri("http://stub/")
                .exchange((request, response) -> response.getHeaders().getFirst(Transaction.CALL_HEADER));
    }

    @Test
    void onlyASuccessCommitsAndRunsItsHooks() throws Throwable {
        List<Transaction> transactions = new ArrayList<>();
        Function<String, Executable> work = name -> () -> {
            write(name);
            transactions.add(Transaction.current().orElseThrow());
            Transaction.current().orElseThrow().afterCommit(() -> EVENTS.add(name));
        };
        write("before");
        service.global(work.apply("committed"));
        abort(work.apply("aborted"));
        assertThatThrownBy(() -> service.globalWithoutLocal(() -> {
                    work.apply("refused").execute();
                    Transaction.current().orElseThrow().setRollbackOnly();
                }))
                .isInstanceOf(AbortedException.class);
        service.globalWithoutLocal(() -> service.local(work.apply("inner")));

        assertThat(transactions)
                .map(transaction -> transaction.outcome().name())
                .containsExactly("COMMITTED", "ABORTED", "ABORTED", "COMMITTED");
        assertThat(log()).containsExactly("before", "committed", "inner");
        assertThat(EVENTS).containsExactly("committed", "inner");
    }

    @Test
    void savepointUndoesOnlyItsPart() throws Throwable {
        service.global(() -> {
            write("first");
            undo(() -> write("second"));
            write("third");
        });
        assertThat(log()).containsExactly("first", "third");
    }

    @Test
    void ignoredErrorPreventsTheCommitOnPostgres() {
        Throwable error = catchThrowable(() -> service.global(() -> {
            write("twice");
            assertThatThrownBy(() -> write("twice"));
        }));
        String product =
                jdbc.execute((Connection connection) -> connection.getMetaData().getDatabaseProductName());
        boolean aborts = product.equals("PostgreSQL");
        assertThat(error instanceof AbortedException).isEqualTo(aborts);
        assertThat(log()).hasSize(aborts ? 0 : 1);
    }

    @Test
    void caughtErrorOfAnInnerTransactionPreventsTheCommit() {
        assertThatThrownBy(() -> service.globalWithoutLocal(() -> {
                    write("outer");
                    assertThatThrownBy(() -> service.local(() -> {
                        throw new IllegalStateException();
                    }));
                }))
                .hasMessageContaining("a local transaction has rolled back");
        assertThat(log()).isEmpty();
    }

    @Test
    void connectionFromOutsideTheScopeIsRejected() throws Exception {
        try (Connection earlier = jdbc.getDataSource().getConnection()) {
            assertThatThrownBy(() -> service.global(() -> {
                        write("enlisted");
                        assertThatThrownBy(() -> earlier.createStatement().execute("DELETE FROM log"));
                    }))
                    .isInstanceOf(UsageException.class)
                    .hasMessageContaining("borrowed outside it");
        }
        assertThat(log()).isEmpty();
    }

    @Test
    void ownCommitCommitsNothing() {
        List<Executable> commits = List.of(
                () -> jdbc.execute("COMMIT"),
                () -> jdbc.getDataSource().getConnection().commit());
        for (Executable commit : commits) {
            assertThatThrownBy(() -> service.global(() -> {
                write("early");
                commit.execute();
            }));
        }
        assertThat(log()).isEmpty();
    }

    @Test
    void outsideDoesNotEndTheScope() throws Throwable {
        Function<String, Executable> work = name -> () -> {
            write(name);
            synod.outside(() -> {
                service.local(() -> jdbc.queryForList("SELECT * FROM log"));
                return catchThrowable(() -> service.local(() -> {
                    write("rolled back");
                    throw new IllegalStateException();
                }));
            });
        };
        service.global(work.apply("committed"));
        abort(work.apply("aborted"));
        assertThat(log()).containsExactly("committed");
    }

    @Test
    void scopeInsideTheApplicationsTransactionIsRejected() throws Throwable {
        service.local(() -> assertThatThrownBy(() -> service.global(() -> write("nested")))
                .isInstanceOf(UsageException.class)
                .hasMessageContaining("cannot begin inside a local one"));
        assertThat(log()).isEmpty();
    }

    @Test
    void onlyA2xxResponseLetsTheCallerCommit() {
        Stream<String> results = Stream.of(201, 302, 409, 503).map(status -> {
            Throwable thrown = catchThrowable(() -> service.global(() -> {
                write("status " + status);
                callStub(status);
            }));
            return thrown instanceof AbortedException error
                    ? error.getClass().getSimpleName() + " " + error.status()
                    : String.valueOf(thrown);
        });
        // A stub's error does not show whether it has run a step, so no proxy may repeat the request.
        assertThat(results)
                .containsExactly("null", "AbortedException 409", "AbortedException 409", "RetryableException 500");
        assertThat(log()).containsExactly("status 201");
    }

    @Test
    void discardedCallDoesNotPreventTheCommit() throws Throwable {
        service.global(() -> {
            write("caller");
            Transaction.current().orElseThrow().discard(callStub(409));
        });
        assertThat(log()).containsExactly("caller");
    }

    @Test
    void workIsRepeatedOnlyOnRequest() throws Throwable {
        AtomicInteger attempts = new AtomicInteger();
        Executable work = () -> {
            write("attempt " + attempts.incrementAndGet());
            if (attempts.get() < 3) throw new RetryableException("a conflict", null);
        };
        assertThatThrownBy(() -> service.global(work)).isInstanceOf(RetryableException.class);
        service.retrying(work);
        assertThat(log()).containsExactly("attempt 3");
    }

    @Test
    void deadlinePreventsTheCommit() {
        var options = TransactionOptions.DEFAULTS.withDeadline(Duration.ofMillis(300));
        assertThatThrownBy(() -> synod.transaction(options, () -> {
                    write("late");
                    Thread.sleep(400);
                    return null;
                }))
                .isInstanceOfSatisfying(
                        AbortedException.class,
                        error -> assertThat(error.reason()).isEqualTo("deadline"));
        assertThat(log()).isEmpty();
    }

    @Test
    void routeCommitsOnlyWithA2xxStatus() throws Exception {
        for (int status : List.of(409, 201, 303, 500, 200)) {
            assertThat(callRoute("/" + status).getStatus()).isEqualTo(status);
        }
        assertThat(log()).containsExactly("status 200", "status 201");
        runHandlers(() -> EVENTS.size() >= 2);
        assertThat(EVENTS).containsExactlyInAnyOrder("hook 201", "hook 200");
    }

    @Test
    void refusalWithTheStatus200PreventsTheCallersCommit() {
        assertThatThrownBy(() -> postInTransaction("/refusal")).isExactlyInstanceOf(AbortedException.class);
        assertThat(log()).isEmpty();
    }

    @Test
    void onlyCommittedMessagesAreConsumed() throws Throwable {
        service.global(() -> {
            publish("global");
            undo(() -> publish("undone"));
        });
        abort(() -> publish("aborted"));
        service.local(() -> {
            undo(() -> publish("undone locally"));
            publish("local");
        });
        runHandlers(() -> log().contains("local"));
        assertThat(log()).containsExactly("global", "local");
    }

    @Test
    void onlyCommittedBatchesAreConsumed() throws Throwable {
        abort(() -> publishImports("aborted 1", "aborted 2"));
        service.global(() -> {
            undo(() -> publishImports("undone 1", "undone 2"));
            publishImports("global 1", "global 2");
        });
        service.local(() -> publishImports("local 1", "local 2"));
        runHandlers(() -> log().contains("local 2"));
        assertThat(log()).containsExactly("global 1", "global 2", "local 1", "local 2");
    }

    @Test
    void savepointInSqlUndoesAMessage() throws Throwable {
        Function<String, Executable> work = name -> () -> {
            jdbc.execute("SAVEPOINT before_message");
            publish("undone " + name);
            jdbc.update("rollback to savepoint BEFORE_MESSAGE", statement -> {});
            publish(name);
        };
        service.global(work.apply("global"));
        service.local(work.apply("local"));
        runHandlers(() -> log().contains("local"));
        assertThat(log()).containsExactly("global", "local");
    }

    @Test
    void failedLocalTransactionPublishesNothing() throws Throwable {
        Executable failing = () -> service.local(() -> {
            publish("thrown");
            throw new IllegalStateException();
        });
        catchThrowable(failing::execute);
        catchThrowable(() -> service.local(() -> {
            publish("caught");
            catchThrowable(failing::execute);
        }));
        service.local(() -> {
            publish("marked");
            TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
        });
        service.local(() -> publish("last"));
        runHandlers(() -> log().contains("last"));
        assertThat(log()).containsExactly("last");
    }

    @Test
    void stepsAreConfirmedOrCancelledInReverse() throws Throwable {
        service.global(() -> write("paid " + payment.run(1)));
        runHandlers(() -> EVENTS.size() == 1);
        abort(() -> write("paid " + (payment.run(2) + payment.run(3))));
        runHandlers(() -> EVENTS.size() == 3);
        assertThat(EVENTS).containsExactly("confirm 1 10", "cancel 3", "cancel 2");
        assertThat(log()).containsExactly("paid 10");
    }

    @Test
    void barrierRunsEachPhaseOnceAndInOrder() {
        String gtid = synod.transaction(() -> null).gtid();
        assertThat(Stream.of("CONFIRM", "TRY", "TRY", "CONFIRM", "CONFIRM", "TRY", "CANCEL")
                        .map(phase -> barrier(gtid + "/1/1/1", phase, 1)))
                .containsExactly("not_tried", "reserved", "reserved", null, null, "reserved", "confirmed");
        assertThat(barrier(gtid + "/1/1/1", "TRY", 2)).isEqualTo("mismatch");
        assertThat(Stream.of("CANCEL", "TRY", "CONFIRM").map(phase -> barrier(gtid + "/1/1/2", phase, 1)))
                .containsExactly(null, "cancelled", "cancelled");
        assertThat(log()).containsExactly("CONFIRM", "TRY");
    }

    /** Returns the result, or the reason of the rejection. */
    private String barrier(String id, String phase, int amount) {
        try {
            return synod.barrier(jdbc.getDataSource(), id, Step.Phase.valueOf(phase), amount, String.class, () -> {
                write(phase);
                return "reserved";
            });
        } catch (AbortedException rejection) {
            return rejection.reason();
        }
    }

    @Test
    void fencingTokensIncrease() {
        List<Long> tokens = Stream.generate(() -> synod.transaction(
                                () -> Transaction.current().orElseThrow().lock("billing"))
                        .value())
                .limit(2)
                .toList();
        assertThat(tokens.get(0)).isLessThan(tokens.get(1));
    }
}
