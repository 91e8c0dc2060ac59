package example.synod;

import static example.synod.Channel.op;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Instant;
import java.time.LocalDateTime;
import java.time.ZoneOffset;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.UnaryOperator;
import javax.net.ssl.SSLContext;
import javax.sql.DataSource;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

/**
 * A service's connection to its agent, which runs the protocol. One per process is enough, and it is thread-safe. Only the
 * connections of an {@link EnlistingDataSource} are part of a transaction.
 */
public final class Synod implements AutoCloseable {
    static final System.Logger LOG = System.getLogger("synod");
    private static final int STEP_CONCURRENCY = 4;
    private static final long RETRY_LIMIT_MS = 60_000;
    /** The agent may wait for a concurrent request to the same step. */
    private static final long BARRIER_TIMEOUT_MS = 20_000;

    final Agent agent;
    final ScopeListener listener;
    private final JsonMapper json;
    private final String publishSql;
    private final List<Worker.Subscription> subscriptions = new ArrayList<>();
    private List<Worker> workers;

    /** Configures a {@link Synod}. Every setting is optional. */
    public static final class Builder {
        private String agent = System.getProperty(
                "synod.agent", System.getenv().getOrDefault("SYNOD_AGENT", "unix:///run/synod/agent.sock"));
        private SSLContext tls;
        private String schema = "synod";
        private JsonMapper json = JsonMapper.shared();
        private ScopeListener listener = (kind, name, headers) -> (gtid, error) -> {};

        private Builder() {}

        /**
         * Sets a comma-separated list of {@code unix:///PATH}, {@code tcp://TOKEN@HOST:PORT} or {@code tls://HOST:PORT}. The
         * default is the system property {@code synod.agent}, {@code SYNOD_AGENT}, or {@code unix:///run/synod/agent.sock}.
         */
        public Builder agent(String agent) {
            this.agent = agent;
            return this;
        }

        /** Sets the client certificate and the CA for a {@code tls://} address. */
        public Builder tls(SSLContext tls) {
            this.tls = tls;
            return this;
        }

        /** Sets the PostgreSQL schema of Synod's tables, if it is not {@code synod}. */
        public Builder schema(String schema) {
            this.schema = schema;
            return this;
        }

        /** Sets the mapper for the bodies of messages, and the inputs and outputs of steps. */
        public Builder json(JsonMapper json) {
            this.json = json;
            return this;
        }

        /** Sets what runs around each scope, for example to trace it. */
        public Builder listener(ScopeListener listener) {
            this.listener = listener;
            return this;
        }

        /** Returns an instance, which connects when it is used. */
        public Synod build() {
            return new Synod(this);
        }
    }

    private Synod(Builder builder) {
        agent = new Agent(builder.agent, builder.tls);
        listener = builder.listener;
        json = builder.json;
        publishSql = "SELECT \"" + builder.schema.replace("\"", "\"\"")
                + "\".publish(?::text, ?::bytea, ?::text, ?::text::jsonb, ?::text::timestamp AT TIME ZONE 'UTC')";
    }

    /** Returns a builder. */
    public static Builder builder() {
        return new Builder();
    }

    /** Runs a transaction with {@link TransactionOptions#DEFAULTS}. */
    public <T, E extends Throwable> T transaction(Work<T, E> work) throws E {
        return transaction(TransactionOptions.DEFAULTS, work);
    }

    /**
     * Runs the work in a global transaction, and commits it unless it throws. After a conflict or an outage, the work runs
     * again. Inside another transaction, it becomes part of that one, and its exception aborts both.
     *
     * @throws InDoubtException if it may have committed. After any other exception it has no effect.
     * @throws AbortedException if Synod knows more than the work's own exception, which is then the cause
     */
    public <T, E extends Throwable> T transaction(TransactionOptions options, Work<T, E> work) throws E {
        if (Scope.current() != null) return failOnError(Transaction.require(), work);
        long beganAt = System.nanoTime();
        String previous = null;
        boolean ranStep = false;
        for (int retries = 0; ; retries++) {
            Scope scope = new Scope(this, Scope.Kind.INITIATOR, null, new HashMap<>());
            try {
                scope.open(
                        op(
                                "begin",
                                "deadline_ms",
                                Math.max(options.deadline().toMillis(), 1),
                                "labels",
                                options.labels(),
                                "headers",
                                scope.traceHeaders,
                                "retries",
                                retries,
                                "previous",
                                previous,
                                "elapsed_ms",
                                (System.nanoTime() - beganAt) / 1_000_000),
                        Channel.TIMEOUT_MS);
                previous = scope.gtid;
                return scope.run(work);
            } catch (RetryableException error) {
                // The limits of the Rust library. Each attempt repeats a try, and the previous one's cancel needs time.
                ranStep |= scope.ranStep;
                int maxAttempts = options.maxAttempts() > 0 ? options.maxAttempts() : ranStep ? 3 : 20;
                long delayMs = (ranStep ? 1_000 : 0)
                        + ThreadLocalRandom.current().nextLong(Math.min(20 << Math.min(retries, 6), 1_000));
                boolean isLast = retries + 1 >= maxAttempts
                        || (System.nanoTime() - beganAt) / 1_000_000 + delayMs > RETRY_LIMIT_MS;
                if (isLast || scope.outcome != Scope.Outcome.ABORTED || !Agent.sleep(delayMs)) throw error;
            }
        }
    }

    /**
     * Makes this thread part of a caller's transaction, in a server that has no integration. Do not expose such a route to the
     * public: the transaction context is not authenticated.
     *
     * @param header returns a header of the request, or null
     * @throws AbortedException with the status 400 if the request has no valid context
     */
    public IncomingCall join(String method, String route, UnaryOperator<String> header) {
        Map<String, String> headers = new HashMap<>();
        for (String name : List.of("traceparent", "tracestate"))
            headers.compute(name, (key, none) -> header.apply(key));
        Scope scope = new Scope(this, Scope.Kind.CALLEE, route, headers);
        Map<String, String> withContext = new HashMap<>(headers);
        withContext.compute(Transaction.CONTEXT_HEADER, (key, none) -> header.apply(key));
        scope.open(op("join", "method", method, "headers", withContext), Channel.TIMEOUT_MS);
        return new IncomingCall(scope);
    }

    /** Publishes a message if the connection's transaction commits. That may also be a local transaction. */
    public void publish(Connection connection, Event event) throws SQLException {
        Map<String, String> headers = new HashMap<>();
        if (Scope.current() != null) headers.putAll(Scope.current().traceHeaders);
        headers.keySet().retainAll(List.of("traceparent", "tracestate"));
        Object body = event.body() instanceof String text ? text.getBytes(UTF_8) : event.body();
        if (!(body instanceof byte[])) {
            body = json.writeValueAsBytes(body);
            headers.put("content-type", "application/json");
        }
        headers.putAll(event.headers());
        boolean isPostgres = connection.getMetaData().getDatabaseProductName().equals("PostgreSQL");
        try (PreparedStatement publish =
                connection.prepareStatement(isPostgres ? publishSql : "CALL synod_publish(?, ?, ?, ?, ?)")) {
            publish.setString(1, event.topic());
            publish.setBytes(2, (byte[]) body);
            publish.setString(3, event.key());
            publish.setString(4, JsonMapper.shared().writeValueAsString(headers));
            publish.setString(
                    5,
                    event.deliverAt() == null
                            ? null
                            : LocalDateTime.ofInstant(event.deliverAt(), ZoneOffset.UTC)
                                    .toString());
            publish.execute();
        }
    }

    /**
     * Registers the handler of a topic, for {@link #startWorkers}. What it writes to this data source takes effect exactly
     * once, in order per key. It cannot use another one. See also {@link PermanentException}.
     *
     * @param concurrency the number of handlers that run at once in this process
     */
    public void consume(String topic, DataSource dataSource, int concurrency, Message.Handler handler) {
        EnlistingDataSource recorder = EnlistingDataSource.of(dataSource);
        subscribe(new Worker.Subscription("topic", topic, recorder.database, recorder, concurrency, job -> {
            Instant time = job.hasNonNull("time_ms")
                    ? Instant.ofEpochMilli(job.path("time_ms").asLong())
                    : null;
            handler.handle(new Message(
                    job.path("source").asString(),
                    job.path("id").asString(),
                    job.path("topic").asString(),
                    job.path("key").binaryValue(),
                    job.path("body").binaryValue(),
                    Channel.headers(job),
                    time,
                    job.path("attempt").asInt()));
        }));
    }

    /** Registers a step's confirm and cancel for {@link #startWorkers}, and returns what runs its try. */
    public <I, O> Step.Runner<I, O> step(String name, Class<I> inputType, Class<O> outputType, Step<I, O> step) {
        subscribe(new Worker.Subscription("step", name, step.database(), null, STEP_CONCURRENCY, job -> {
            var context =
                    new Step.Context(job.path("id").asString(), job.path("key").asString());
            I input = json.readValue(job.path("input").asString(), inputType);
            if (job.path("phase").asString().equals("cancel")) step.onCancel(context, input);
            else
                step.onConfirm(context, input, json.readValue(job.path("output").asString(), outputType));
        }));
        return input -> {
            Scope scope = Transaction.require();
            return failOnError(scope, () -> {
                String stored = json.writeValueAsString(input);
                // What the confirm or cancel will get, so that the loss of a field shows at once.
                I decoded = json.readValue(stored, inputType);
                JsonNode intent = scope.request(op("try", "database", step.database(), "step", name, "input", stored));
                scope.ranStep = true;
                String id = intent.path("id").asString();
                scope.isTrying = true;
                try {
                    O output =
                            step.onTry(new Step.Context(id, intent.path("key").asString()), decoded);
                    scope.request(op("tried", "id", id, "output", encode(output, outputType)));
                    return output;
                } finally {
                    scope.isTrying = false;
                }
            });
        };
    }

    /**
     * Handles a step's request as its provider: at most once, and only in a legal order. The handler's writes to the data
     * source commit with that record. A duplicate of a try gets the first result, and the other phases return null. A cancel
     * without a try succeeds without the handler.
     *
     * @param id the step's id, from its caller
     * @param input everything else that the handler takes from the request; a duplicate must have the same JSON
     * @throws AbortedException with a {@link AbortedException#reason reason} for a request in an illegal order. After a
     *     {@link RetryableException} the handler may have committed, and the request is safe to repeat.
     */
    public <T, E extends Throwable> T barrier(
            DataSource dataSource, String id, Step.Phase phase, Object input, Class<T> outputType, Work<T, E> handler)
            throws E {
        EnlistingDataSource recorder = EnlistingDataSource.of(dataSource);
        var request = op(
                "barrier",
                "database",
                recorder.database,
                "id",
                id,
                "phase",
                phase.name().toLowerCase(Locale.ROOT),
                "input",
                json.writeValueAsString(input));
        Scope scope = new Scope(this, Scope.Kind.BARRIER, null, new HashMap<>());
        scope.recorder = recorder;
        JsonNode opening = scope.open(request, BARRIER_TIMEOUT_MS);
        if (opening.has("output")) scope.skip(opening);
        else
            scope.<Void, E>run(() -> {
                T output = handler.run();
                if (phase == Step.Phase.TRY) scope.output = encode(output, outputType);
                return null;
            });
        return json.readValue(scope.ending.path("output").asString(), outputType);
    }

    /** Returns whether a transaction that was in doubt has committed. If it is undecided, it aborts. Tries for 30 s. */
    public boolean resolve(String gtid) {
        return agent.resolve(gtid);
    }

    /** Throws {@link AbortedException} unless an agent accepts a new connection. */
    public void ping() {
        agent.connect().close();
    }

    /** Runs the consumers, confirms and cancels. Returns when each worker has subscribed, or has failed to and keeps trying. */
    public synchronized void startWorkers() throws InterruptedException {
        if (workers != null) return;
        workers = new ArrayList<>();
        for (Worker.Subscription subscription : subscriptions) {
            for (int number = 0; number < subscription.concurrency(); number++)
                workers.add(new Worker(this, subscription, number));
        }
        workers.forEach(Thread::start);
        for (Worker worker : workers) worker.started.await();
    }

    /** Waits for the running handlers, stops the workers, and closes the idle connections. The instance stays usable. */
    @Override
    public synchronized void close() {
        try {
            if (workers == null) return;
            workers.forEach(Worker::requestStop);
            for (Worker worker : workers) worker.join();
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        } finally {
            workers = null;
            agent.close();
        }
    }

    private synchronized void subscribe(Worker.Subscription added) {
        String subject = "the " + added.field() + " '" + added.name() + "'";
        if (workers != null) throw new UsageException("register " + subject + " before the workers start");
        if (added.concurrency() < 1) throw new UsageException(subject + " needs a concurrency of at least 1");
        for (Worker.Subscription known : subscriptions) {
            if (known.field().equals(added.field())
                    && known.name().equals(added.name())
                    && Objects.equals(known.database(), added.database())) {
                throw new UsageException(subject + " has a handler already");
            }
        }
        subscriptions.add(added);
    }

    /** A part of a transaction cannot be undone alone. */
    private static <T, E extends Throwable> T failOnError(Scope scope, Work<T, E> work) throws E {
        try {
            return work.run();
        } catch (Throwable error) {
            scope.fail(error);
            throw error;
        }
    }

    /** Checks that the value can be decoded again, because that happens when it is too late to fail. */
    private String encode(Object value, Class<?> type) {
        String text = json.writeValueAsString(value);
        json.readValue(text, type);
        return text;
    }
}
