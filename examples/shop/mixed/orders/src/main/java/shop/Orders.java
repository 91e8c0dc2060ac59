package shop;

import example.synod.*;
import example.synod.Event;
import example.synod.PermanentException;
import example.synod.Step;
import example.synod.Synod;
import example.synod.spring.*;
import example.synod.spring.Outbox;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodRequestInterceptor;
import example.synod.spring.SynodTransactional;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.*;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/**
 * The shop's public API, on PostgreSQL. Placing an order is one transaction: it inserts the order, authorizes the
 * payment, reserves the stock and publishes an event. An unpaid order expires in a second transaction.
 *
 * <p>Environment: SERVER_PORT, SPRING_DATASOURCE_URL, SYNOD_AGENT, INVENTORY_URL, PAYMENTS_URL.
 */
@SpringBootApplication
@RestController
public class Orders {
    private static final String SCHEMA = """
            SELECT pg_advisory_xact_lock(1); -- Another instance may be starting too.
            CREATE TABLE IF NOT EXISTS products (sku TEXT PRIMARY KEY, cents INT8 NOT NULL);
            CREATE TABLE IF NOT EXISTS orders (id TEXT PRIMARY KEY, sku TEXT NOT NULL, quantity INT NOT NULL,
                    cents INT8 NOT NULL, status TEXT NOT NULL DEFAULT 'unpaid');
            INSERT INTO products VALUES ('bolt', 450), ('nut', 120) ON CONFLICT DO NOTHING""";

    /** How long an unpaid order holds its stock. It is short, so that you can watch it expire. */
    private static final Duration TIME_TO_PAY = Duration.ofSeconds(5);

    /**
     * The client chooses the id, and repeats the request after a 5xx status. The card is a token: operators can read
     * it.
     */
    record NewOrder(String id, String sku, int quantity, String card) {}

    record Order(String id, String sku, int quantity, long cents) {}

    record Charge(String reference, String card, long cents) {}

    private final JdbcClient db;
    private final Outbox outbox;
    private final RestClient inventory;
    private final Step.Runner<Charge, Void> payment;

    Orders(
            JdbcTemplate jdbc,
            Outbox outbox,
            Synod synod,
            RestClient.Builder http,
            @Value("${INVENTORY_URL}") String inventoryUrl,
            @Value("${PAYMENTS_URL}") String paymentsUrl) {
        this.db = JdbcClient.create(jdbc);
        this.outbox = outbox;
        this.inventory = http.clone()
                .baseUrl(inventoryUrl)
                .requestInterceptor(new SynodRequestInterceptor())
                .build();
        this.payment = synod.step(
                "payment",
                Charge.class,
                Void.class,
                new Payment(http.baseUrl(paymentsUrl).build()));
        jdbc.execute(SCHEMA);
    }

    public static void main(String[] arguments) {
        new SpringApplicationBuilder(Orders.class)
                .properties("spring.http.clients.redirects=dont-follow", "spring.http.clients.read-timeout=10s")
                .run(arguments);
    }

    /**
     * After an exception, the order, the event and the reservation are rolled back, and the payment is voided. Each
     * attempt authorizes the card. {@code synod txn list --label order=ID} finds them all.
     */
    @PostMapping("/orders")
    @SynodTransactional(maxAttempts = 3, labels = "order=#request.id")
    @Transactional(timeout = 8)
    ResponseEntity<Order> place(@RequestBody NewOrder request) {
        if (request.id == null || request.id.isEmpty() || request.id.length() > 64 || request.quantity < 1) {
            throw new Rejection(400, "invalid id or quantity");
        }
        // The insert waits for the outcome of another request for this id.
        int inserted = db.sql("INSERT INTO orders SELECT :id, sku, :quantity, :quantity * cents FROM products"
                        + " WHERE sku = :sku ON CONFLICT DO NOTHING")
                .paramSource(request)
                .update();
        boolean isPaying = request.card != null && endUnpaid(request.id, "paid");
        Order order = find(request.id, new Rejection(400, "unknown sku"));
        if (!order.sku.equals(request.sku) || order.quantity != request.quantity) {
            throw new Rejection(409, "another order has this id");
        }
        int status = 200;
        if (isPaying) {
            outbox.publish(new Event("orders.placed", null, order));
            // The payment comes first, so that the stock is not locked while the provider responds.
            payment.run(new Charge(order.id, request.card, order.cents));
            status = 201;
        } else if (inserted == 1) {
            Instant expiry = Instant.now().plus(TIME_TO_PAY);
            outbox.publish(new Event("orders.unpaid", null, order, Map.of(), expiry));
            status = 202;
        }
        if (inserted == 1) reserve(order);
        return ResponseEntity.status(status).body(order);
    }

    private void reserve(Order order) {
        inventory
                .post()
                .uri("/reservations")
                .body(order)
                .retrieve()
                .onStatus(status -> status.value() == 422, (sent, response) -> {
                    throw new Rejection(422, "out of stock");
                })
                .toBodilessEntity();
    }

    /** The order expires, its stock returns and the message is recorded, all in one transaction. */
    @SynodListener(value = "orders.unpaid", transactional = true)
    @Transactional
    void expire(Order order) {
        if (endUnpaid(order.id, "expired")) {
            inventory.post().uri("/returns").body(order).retrieve().toBodilessEntity();
        }
    }

    /** Returns false if the order is not unpaid. */
    private boolean endUnpaid(String id, String status) {
        String sql = "UPDATE orders SET status = ? WHERE id = ? AND status = 'unpaid'";
        return db.sql(sql).params(status, id).update() == 1;
    }

    @GetMapping("/orders/{id}")
    Order show(@PathVariable String id) {
        return find(id, new Rejection(404, "not found"));
    }

    private Order find(String id, Rejection absent) {
        return db.sql("SELECT * FROM orders WHERE id = ?")
                .param(id)
                .query((row, number) -> {
                    if (row.getString("status").equals("expired")) throw new Rejection(410, "the order has expired");
                    return new Order(id, row.getString("sku"), row.getInt("quantity"), row.getLong("cents"));
                })
                .optional()
                .orElseThrow(() -> absent);
    }

    /** The provider cannot prepare, so the payment is a step: an authorization, and then a capture or a void. */
    record Payment(RestClient provider) implements Step<Charge, Void> {
        @Override
        public Void onTry(Context step, Charge charge) {
            return post("authorize", step, charge);
        }

        @Override
        public void onConfirm(Context step, Charge charge, Void authorization) {
            post("capture", step, charge);
        }

        @Override
        public void onCancel(Context step, Charge charge) {
            post("void", step, charge);
        }

        private Void post(String action, Context step, Charge charge) {
            return provider.post()
                    .uri("/" + action)
                    .header("idempotency-key", step.idempotencyKey())
                    .body(Map.of("id", step.id(), "charge", charge))
                    .retrieve()
                    .onStatus(status -> status.value() == 402, (sent, response) -> {
                        throw new Rejection(402, "card declined");
                    })
                    // Makes a capture or void a dead letter. After any other error, it is retried until it succeeds.
                    .onStatus(status -> status.value() == 409, (sent, response) -> {
                        throw new PermanentException(action + " was rejected");
                    })
                    .onStatus(status -> status.is3xxRedirection(), (sent, response) -> {
                        throw new IllegalStateException("a redirect");
                    })
                    .toBodilessEntity()
                    .getBody();
        }
    }

    /** A final response. */
    static class Rejection extends RuntimeException {
        final int status;

        Rejection(int status, String message) {
            super(message);
            this.status = status;
        }
    }

    @ExceptionHandler
    ResponseEntity<String> reject(Rejection rejection) {
        return ResponseEntity.status(rejection.status).body(rejection.getMessage());
    }
}
