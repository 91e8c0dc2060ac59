package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import example.synod.AbortedException;
import example.synod.Event;
import example.synod.Message;
import example.synod.OverlapException;
import example.synod.Step;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.UsageException;
import example.synod.spring.Outbox;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodRequestInterceptor;
import example.synod.spring.SynodTransactional;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicReference;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.web.server.LocalServerPort;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.DeleteMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.HttpClientErrorException;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestClientResponseException;

/** The wrong and the right code that {@code coordinator/docs/develop/java/mistakes.md} quotes, and other pages' examples. */
@SpringBootTest(
        classes = MistakesTest.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT,
        properties = "logging.level.root=warn")
@DirtiesContext
class MistakesTest {
    static final String URL = Databases.postgres("mistakes");
    static final String SELL = "UPDATE stock SET available = available - 1 WHERE sku = ?";
    static final String READ = "SELECT available FROM stock WHERE sku = 'bolt'";
    static final String WRITE = "UPDATE stock SET available = ? WHERE sku = 'bolt'";
    static final List<String> TENANTS = new CopyOnWriteArrayList<>();
    static final List<String> RELEASED_HOLDS = new CopyOnWriteArrayList<>();

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    static RestClient inventory;

    @Autowired
    Synod synod;

    @Autowired
    JdbcTemplate db;

    @Autowired
    DataSource dataSource;

    @Autowired
    Orders orders;

    @Autowired
    Checkout checkout;

    @LocalServerPort
    int port;

    @EnableAutoConfiguration
    @Import({Routes.class, Orders.class, Checkout.class})
    static class Application {
        @Bean
        DataSource dataSource() {
            return Databases.pool("postgresql", URL, 5);
        }
    }

    @RestController
    static class Routes {
        @Autowired
        JdbcTemplate db;

        @Autowired
        Orders orders;

        @PostMapping("/unmarked/{sku}")
        void reserveUnmarked(@PathVariable String sku) {
            db.update(SELL, sku);
        }

        @PostMapping("/reservations/{sku}")
        @SynodJoin
        void reserve(@PathVariable String sku) {
            db.update(SELL, sku);
        }

        @PostMapping("/items/{sku}")
        @SynodJoin
        void reserveWithKey(@PathVariable String sku) {
            Transaction.current().orElseThrow().independentBy(sku);
            db.update(SELL, sku);
        }

        @DeleteMapping("/holds/{sku}")
        @SynodJoin
        void deleteHold(@PathVariable String sku) {
            Transaction.current().orElseThrow().afterCommit(() -> RELEASED_HOLDS.add(sku));
        }

        @PostMapping("/refusal")
        @SynodJoin
        Map<String, Object> refuse() {
            return Map.of("code", 1, "msg", "sold out");
        }

        @PostMapping("/rollback")
        @SynodJoin
        Map<String, Object> refuseAndRollBack() {
            Transaction.current().orElseThrow().setRollbackOnly();
            return Map.of("code", 1, "msg", "sold out");
        }

        @PostMapping("/synchronized")
        @SynodJoin
        void reserveUnderMonitor() {
            sellInTurn();
        }

        synchronized void sellInTurn() {
            db.update(WRITE, db.queryForObject(READ, Integer.class) - 1);
        }

        @PostMapping("/block")
        @SynodJoin
        void reserveInBlock() {
            synchronized (this) {
                db.update(WRITE, db.queryForObject(READ, Integer.class) - 1);
            }
        }

        @PostMapping("/locked")
        @SynodJoin
        void reserveUnderRowLock() {
            db.update(WRITE, db.queryForObject(READ + " FOR UPDATE", Integer.class) - 1);
        }

        @PostMapping("/alone")
        @SynodJoin
        void reserveAlone() {
            orders.sellAlone();
        }

        @PostMapping("/together")
        @SynodJoin
        void reserveTogether() {
            orders.sell();
        }
    }

    static class Orders {
        @Autowired
        JdbcTemplate db;

        @Autowired
        Outbox outbox;

        @Transactional(propagation = Propagation.REQUIRES_NEW)
        void sellAlone() {
            db.update(SELL, "bolt");
        }

        @Transactional
        void sell() {
            db.update(SELL, "bolt");
        }

        @SynodTransactional
        void place() {
            db.update(SELL, "bolt");
        }

        void placeThroughThis() {
            this.placeAndFail();
        }

        @SynodTransactional
        void placeAndFail() {
            db.update(SELL, "bolt");
            throw new IllegalStateException("too expensive");
        }

        @Transactional
        void addGift() {
            db.update(SELL, "bolt");
            throw new IllegalStateException("no gift today");
        }

        @Transactional(propagation = Propagation.NESTED)
        void addGiftInSavepoint() {
            db.update(SELL, "bolt");
            throw new IllegalStateException("no gift today");
        }

        @SynodTransactional
        void place(AtomicReference<Transaction> transaction) {
            transaction.set(Transaction.current().orElseThrow());
            db.update(SELL, "bolt");
        }

        @Transactional
        void remindLater(String orderId, Duration delay) {
            Map<String, String> headers = Map.of("tenant", "acme");
            Instant deliverAt = Instant.now().plus(delay);
            outbox.publish(new Event("reminders", orderId, orderId, headers, deliverAt));
        }

        @SynodListener(value = "reminders", concurrency = 2, timeout = "60s")
        void remind(Message message) {
            TENANTS.add(message.headers().get("tenant"));
        }

        @Transactional
        void expireHold(String sku) {
            outbox.publish(new Event("holds.expired", sku, '"' + sku + '"'));
        }

        @SynodListener(value = "holds.expired", transactional = true)
        @Transactional
        void releaseHold(String sku) {
            db.update("UPDATE stock SET available = available + 1 WHERE sku = ?", sku);
            inventory.delete().uri("/holds/{sku}", sku).retrieve().toBodilessEntity();
        }
    }

    static class SynchronizedOrders {
        @SynodTransactional
        synchronized void place() {}
    }

    static class Checkout {
        @Autowired
        Orders orders;

        @Transactional
        void checkOutLocally() {
            orders.place();
        }

        @SynodTransactional
        @Transactional
        void checkOut() {
            orders.place();
        }

        @SynodTransactional
        @Transactional
        void checkOutWith(Runnable gift) {
            orders.sell();
            gift.run();
        }

        void placeThroughBean() {
            orders.placeAndFail();
        }
    }

    @BeforeEach
    void reset() {
        inventory = clientWithInterceptor("http://127.0.0.1:" + port);
        db.execute("""
                DROP TABLE IF EXISTS stock;
                CREATE TABLE stock (sku TEXT PRIMARY KEY, available INT NOT NULL);
                INSERT INTO stock VALUES ('bolt', 10), ('nut', 10)""");
    }

    @Test
    void routeWithoutTheAnnotation() {
        assertThatThrownBy(() -> commit(() -> post("/unmarked/bolt"))).hasMessageContainingAll("400", "does not join");
        assertThat(bolts()).isEqualTo(10);
        commit(() -> post("/reservations/bolt"));
        assertThat(bolts()).isEqualTo(9);
    }

    static RestClient plainClient(String url) {
        return RestClient.builder().baseUrl(url).build();
    }

    static RestClient clientWithInterceptor(String url) {
        return RestClient.builder()
                .baseUrl(url)
                .requestInterceptor(new SynodRequestInterceptor())
                .build();
    }

    @Test
    void clientWithoutTheInterceptor() {
        commit(() -> post("/reservations/bolt"));
        assertThat(bolts()).isEqualTo(9);
        inventory = plainClient("http://127.0.0.1:" + port);
        assertThatThrownBy(() -> commit(() -> post("/reservations/bolt")))
                .isInstanceOf(HttpClientErrorException.BadRequest.class);
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void globalTransactionInsideALocalOne() {
        assertThatThrownBy(checkout::checkOutLocally)
                .isInstanceOf(UsageException.class)
                .hasMessageContaining("a global transaction cannot begin inside a local one");
        assertThat(bolts()).isEqualTo(10);
        checkout.checkOut();
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void callFromTheSameObject() {
        assertThatThrownBy(orders::placeThroughThis).hasMessage("too expensive");
        assertThat(bolts()).isEqualTo(9);
        assertThatThrownBy(checkout::placeThroughBean).hasMessage("too expensive");
        assertThat(bolts()).isEqualTo(9);
    }

    void sellOnAnotherThread() {
        CompletableFuture.runAsync(() -> db.update(SELL, "bolt")).join();
    }

    void sellOnThisThread() {
        db.update(SELL, "bolt");
    }

    @Test
    void workOnAnotherThread() {
        abort(this::sellOnAnotherThread);
        assertThat(bolts()).isEqualTo(9);
        abort(this::sellOnThisThread);
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void callingTwice() {
        assertThatThrownBy(() -> commit(() -> post("/reservations/bolt"), () -> post("/reservations/nut")))
                .isInstanceOf(OverlapException.class)
                .hasMessageContaining("overlapping branches");
        assertThat(bolts()).isEqualTo(10);
        commit(() -> post("/items/bolt"), () -> post("/items/nut"));
        assertThat(bolts()).isEqualTo(9);
    }

    void addPointsOrIgnore() {
        try {
            post("/points");
        } catch (RestClientResponseException error) {
            // The order does not need the points.
        }
    }

    void addPointsOrDiscard() {
        try {
            post("/points");
        } catch (RestClientResponseException error) {
            String call = error.getResponseHeaders().getFirst(Transaction.CALL_HEADER);
            Transaction.current().orElseThrow().discard(call);
        }
    }

    @Test
    void ignoringAFailedCall() {
        assertThatThrownBy(() -> commit(this::addPointsOrIgnore, orders::sell))
                .isInstanceOf(AbortedException.class)
                .hasMessageContaining("cannot commit");
        assertThat(bolts()).isEqualTo(10);
        commit(this::addPointsOrDiscard, orders::sell);
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void refusingWith200() {
        commit(() -> post("/refusal"), orders::sell);
        assertThat(bolts()).isEqualTo(9);
        assertThatThrownBy(() -> commit(() -> post("/rollback"), orders::sell)).isInstanceOf(AbortedException.class);
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void catchingTheExceptionOfALocalTransaction() {
        Runnable wrong = () -> assertThatThrownBy(orders::addGift).hasMessage("no gift today");
        Runnable right = () -> assertThatThrownBy(orders::addGiftInSavepoint).hasMessage("no gift today");
        assertThatThrownBy(() -> checkout.checkOutWith(wrong)).hasMessageContaining("marked as rollback-only");
        assertThatThrownBy(() -> commit(orders::sell, wrong))
                .hasMessageContaining("a local transaction has rolled back");
        // Without an outer local transaction, NESTED creates no savepoint.
        assertThatThrownBy(() -> commit(orders::sell, right))
                .hasMessageContaining("a local transaction has rolled back");
        assertThat(bolts()).isEqualTo(10);
        checkout.checkOutWith(right);
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void requiresNewInACallee() {
        abort(() -> post("/alone"));
        assertThat(bolts()).isEqualTo(9);
        abort(() -> post("/together"));
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void protectingARowWithAMonitor() {
        assertThatThrownBy(() -> commit(() -> post("/synchronized"))).hasMessageContaining("unlocks before the commit");
        Boot.with("")
                .withBean(DataSource.class, () -> Databases.pool(URL))
                .withBean(SynchronizedOrders.class)
                .run(context ->
                        assertThat(context).getFailure().hasMessageContaining("would unlock before its commit"));
        orderTwice("/block");
        assertThat(bolts()).isEqualTo(9);
        orderTwice("/locked");
        assertThat(bolts()).isEqualTo(7);
    }

    /** The first order commits once the second waits for its row. */
    private void orderTwice(String path) {
        String waiting = "SELECT pid FROM pg_stat_activity WHERE datname = 'mistakes' AND wait_event = 'transactionid'";
        var committed = synod.transaction(() -> {
            post(path);
            var second = CompletableFuture.runAsync(() -> commit(() -> post(path)));
            await().atMost(Duration.ofSeconds(20))
                    .until(() -> !db.queryForList(waiting).isEmpty());
            // Synod rejects work that returns a running future.
            return List.of(second);
        });
        committed.value().get(0).join();
    }

    boolean mayRepeatAfterAnyException(CompletableFuture<Void> order) {
        return order.isCompletedExceptionally();
    }

    boolean mayRepeatAfterAbort(AtomicReference<Transaction> transaction) {
        return transaction.get() != null && transaction.get().outcome() == Transaction.Outcome.ABORTED;
    }

    @Test
    void takingATimeoutForAnAbort() {
        var transaction = new AtomicReference<Transaction>();
        var mayStart = new CompletableFuture<Void>();
        var task = mayStart.thenRunAsync(() -> orders.place(transaction));
        var order = task.copy().orTimeout(1, TimeUnit.MILLISECONDS);
        assertThatThrownBy(order::join).hasCauseInstanceOf(TimeoutException.class);
        assertThat(mayRepeatAfterAnyException(order)).isTrue();
        assertThat(mayRepeatAfterAbort(transaction)).isFalse();
        mayStart.complete(null);
        task.join();
        assertThat(mayRepeatAfterAbort(transaction)).isFalse();
        assertThat(bolts()).isEqualTo(9);
    }

    void hold(String stepId, String sku) {
        synod.barrier(dataSource, stepId, Step.Phase.TRY, sku, Integer.class, () -> db.update(SELL, sku));
    }

    @Test
    void barrierRunsARepeatedTryOnce() {
        String stepId = synod.transaction(() -> null).gtid() + "/1/1/1";
        hold(stepId, "bolt");
        hold(stepId, "bolt");
        assertThat(bolts()).isEqualTo(9);
    }

    @Test
    void delayedMessageHasItsHeaders() {
        Instant start = Instant.now();
        orders.remindLater("A1", Duration.ofSeconds(1));
        await().atMost(Duration.ofSeconds(60)).until(() -> TENANTS.contains("acme"));
        assertThat(Instant.now()).isAfter(start.plusSeconds(1));
    }

    @Test
    void listenerChangesItsDatabaseAndCallsAServiceInOneTransaction() {
        orders.expireHold("bolt");
        await().atMost(Duration.ofSeconds(60)).until(() -> RELEASED_HOLDS.contains("bolt"));
        await().atMost(Duration.ofSeconds(60)).until(() -> db.queryForObject(READ, Integer.class) == 11);
    }

    private static void post(String path) {
        inventory.post().uri(path).retrieve().toBodilessEntity();
    }

    private void commit(Runnable... parts) {
        synod.transaction(() -> {
            List.of(parts).forEach(Runnable::run);
            return null;
        });
    }

    private void abort(Runnable work) {
        Runnable fail = () -> {
            throw new IllegalStateException("abort");
        };
        assertThatThrownBy(() -> commit(work, fail)).hasMessage("abort");
    }

    /** The lock waits for a branch whose outcome has not arrived yet. */
    private int bolts() {
        return db.queryForObject(READ + " FOR UPDATE", Integer.class);
    }
}
