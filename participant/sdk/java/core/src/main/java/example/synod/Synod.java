package example.synod;

import example.synod.json.JsonCodec;
import example.synod.pool.ConnectionPool;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Callable;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import javax.net.ssl.SSLContext;
import javax.sql.DataSource;

/**
 * A service's connection to its agent, which runs the protocol. One per process is enough, and it is thread-safe. Only
 * the connections of a {@linkplain #register registered} pool can be part of a transaction.
 */
public final class Synod implements AutoCloseable {
    static final System.Logger LOG = System.getLogger("synod");

    /** The agent may wait for a concurrent request to the same step. */
    private static final long BARRIER_TIMEOUT_MS = 20_000;

    final Agent agent;
    final HookRunner hookRunner;
    final Publisher publisher;
    final ScopeListener listener;
    final TransactionFramework framework;
    private final JsonCodec json;

    /** The setting that has disabled this instance, or null. */
    private final String disabledBy;

    private final List<Worker.Subscription> subscriptions = new ArrayList<>();
    private List<Worker> workers;

    /** Configures a {@link Synod}. Every setting is optional. */
    public static final class Builder {
        private String agent = System.getProperty("synod.agent", "");
        private Supplier<SSLContext> tls;
        private String schema = "synod";
        private JsonCodec json = JsonCodec.standard();
        private ScopeListener listener = (kind, name, headers) -> (gtid, outcome, error) -> {};

        private TransactionFramework framework = new TransactionFramework() {};
        private String disabledBy;

        private Builder() {}

        /**
         * Sets a comma-separated list of {@code unix:///PATH}, {@code tcp://TOKEN@HOST:PORT} or
         * {@code tls://HOST:PORT}. The default is the system property {@code synod.agent}, {@code SYNOD_AGENT}, or
         * {@code unix:///run/synod/agent.sock}.
         */
        public Builder agent(String agent) {
            this.agent = agent;
            return this;
        }

        /** Supplies the current client certificate and CA for each connection to a {@code tls://} address. */
        public Builder tls(Supplier<SSLContext> tls) {
            this.tls = tls;
            return this;
        }

        /** Sets the PostgreSQL schema of Synod's tables, if it is not {@code synod}. */
        public Builder schema(String schema) {
            this.schema = schema;
            return this;
        }

        /** Sets the codec for the bodies of messages, and the inputs and outputs of steps. */
        public Builder json(JsonCodec json) {
            this.json = json;
            return this;
        }

        /** Sets what runs around each scope, for example to trace it. */
        public Builder listener(ScopeListener listener) {
            this.listener = listener;
            return this;
        }

        /** Sets the library that manages local transactions. The default is plain JDBC. */
        public Builder framework(TransactionFramework framework) {
            this.framework = framework;
            return this;
        }

        /**
         * Makes an instance that needs no agent, for tests of an application's other parts. It accepts steps and
         * consumers, but never runs them. Any other use fails with an error that names this setting.
         */
        public Builder disabledBy(String setting) {
            this.disabledBy = setting;
            return this;
        }

        /** Returns an instance, which connects when it is used. */
        public Synod build() {
            return new Synod(this);
        }

        private List<AgentAddress> addresses() {
            if (agent != null && !agent.isBlank()) return AgentAddress.parseAll(agent, "the setting synod.agent");
            String variable = Variables.get(System.getenv(), "SYNOD_AGENT");
            return AgentAddress.parseAll(variable.isEmpty() ? "unix:///run/synod/agent.sock" : variable, "SYNOD_AGENT");
        }
    }

    private Synod(Builder builder) {
        List<AgentAddress> addresses = builder.addresses();
        agent = new Agent(addresses, builder.tls);
        hookRunner = new HookRunner(agent);
        listener = builder.listener;
        framework = builder.framework;
        json = builder.json;
        disabledBy = builder.disabledBy;
        publisher = new Publisher(builder.schema, json, new Hints(new Agent(addresses, builder.tls)));
    }

    /** Returns a builder. */
    public static Builder builder() {
        return new Builder();
    }

    /** Registers the pool of the agent's only database; see {@link #register(DataSource, String)}. */
    public static RegisteredPool register(DataSource pool) {
        return register(pool, null);
    }

    /**
     * Registers a configured HikariCP or Druid pool, once, at startup. Use only the result from then on: Synod cannot
     * see statements on the original. In test mode, it also accepts a mock, a pool of one connection, or a data source
     * such as that of H2.
     *
     * @param database the name at the agent, or null if the agent has only one database
     * @throws UsageException for any other data source, and for a pool with fewer than two connections
     */
    public static RegisteredPool register(DataSource pool, String database) {
        boolean isMock = StandIn.passesThrough(pool);
        Optional<ConnectionPool> adapter = isMock ? Optional.empty() : ConnectionPool.find(pool);
        if (adapter.isEmpty()) {
            boolean isTestDatabase =
                    StandIn.current() != null && RegisteredPool.find(pool).isEmpty();
            if (isMock || isTestDatabase) return register(ConnectionPool.of(pool, Integer.MAX_VALUE), database);
            throw new UsageException(
                    "Synod does not know the data source " + pool.getClass().getName()
                            + "; if it is a wrapper or router, register the pools behind it instead, "
                            + "and if it is a pool, register ConnectionPool.of(pool, maxConnections)");
        }
        return register(adapter.get(), database);
    }

    /** Registers any pool through its adapter; see {@link #register(DataSource, String)}. */
    public static RegisteredPool register(ConnectionPool pool, String database) {
        return new RegisteredPool(pool, database);
    }

    /** Runs a transaction with {@link TransactionOptions#DEFAULTS}. */
    public <T, E extends Throwable> Committed<T> transaction(Work<T, E> work) throws E {
        return transaction(TransactionOptions.DEFAULTS, work);
    }

    /**
     * Runs the work in a global transaction on this thread, and commits it unless it throws. The work runs once, unless
     * the options {@linkplain TransactionOptions#withMaxAttempts allow more}. {@link Transaction#outcome} has the
     * outcome, whichever exception reaches the caller.
     *
     * @throws InDoubtException if it may have committed, as after an interrupt during the commit. The interrupt stays
     *     pending.
     * @throws AfterCommitException if it has committed, and a hook has failed
     * @throws AbortedException if it has aborted, and Synod knows more than the work's own exception, which is then the
     *     cause
     * @throws UsageException inside another transaction or handler
     */
    public <T, E extends Throwable> Committed<T> transaction(TransactionOptions options, Work<T, E> work) throws E {
        requireEnabled();
        return new Initiator(this, options).run(work);
    }

    /**
     * Runs work that commits on its own, as if this thread had no transaction or handler. It uses other connections, so
     * it neither sees the transaction's writes nor gets its row locks. If the transaction uses the same pool, a
     * statement is cancelled shortly before the deadline.
     */
    public <T, E extends Throwable> T outside(Work<T, E> work) throws E {
        requireEnabled();
        ThreadState thread = ThreadState.get();
        Scope scope = Scope.current();
        Runnable resumeFramework = framework.suspend();
        Runnable resumeScope = thread.suspend();
        Runnable restorePins = thread.unpinAll();
        if (scope != null) scope.isOutside = true;
        try {
            return work.run();
        } finally {
            if (scope != null) scope.isOutside = false;
            restorePins.run();
            resumeScope.run();
            resumeFramework.run();
        }
    }

    /**
     * Guards a task that the calling code is about to submit to an executor. If this thread has a transaction or handler,
     * the task cannot use a registered pool, except in {@link #outside} or in a transaction of its own. An attempt fails
     * the task, and also the transaction if that is still open. If this thread has a local transaction, the task cannot
     * begin a global one until that has ended. The starter does this for executors and schedulers that are beans.
     */
    public static Runnable guardTask(Runnable task) {
        Supplier<Runnable> enter = captureSubmitter();
        if (enter == null) return task;
        return () -> {
            Runnable leave = enter.get();
            try {
                task.run();
            } finally {
                leave.run();
            }
        };
    }

    /** Like {@link #guardTask}, for a task with a result. */
    public static <T> Callable<T> guardCallable(Callable<T> task) {
        Supplier<Runnable> enter = captureSubmitter();
        if (enter == null) return task;
        return () -> {
            Runnable leave = enter.get();
            try {
                return task.call();
            } finally {
                leave.run();
            }
        };
    }

    /** Returns what passes this thread's scope and local transactions to a task's thread, or null if it has neither. */
    private static Supplier<Runnable> captureSubmitter() {
        Scope current = Scope.current();
        Scope submitter = current != null ? current : ThreadState.get().submitter;
        var transactions = ThreadState.get().enclosingTransactions();
        if (submitter == null && transactions.isEmpty()) return null;
        return () -> ThreadState.get().replaceSubmitter(submitter, transactions);
    }

    /**
     * Makes this thread part of a caller's transaction; see {@link IncomingCall}. Do not expose such a route to the
     * public: the transaction context is not authenticated.
     *
     * @param route the route's pattern or its handler's name, and never the request's own path, since timelines show it
     * @param mode unless it is {@link JoinMode#REQUIRED}, a request without a context begins its own transaction
     * @param header returns a header of the request, or null
     * @throws AbortedException with the status 400 if the context is invalid, or is required and missing
     */
    public IncomingCall join(String method, String route, JoinMode mode, UnaryOperator<String> header) {
        requireEnabled();
        Map<String, String> headers = new HashMap<>();
        for (String name : List.of("traceparent", "tracestate")) {
            headers.compute(name, (key, none) -> header.apply(key));
        }
        String name = method + " " + route;
        if (mode != JoinMode.REQUIRED && header.apply(Transaction.CONTEXT_HEADER) == null) {
            Scope scope = new Scope(this, Scope.Kind.INITIATOR, route, headers);
            try {
                new Initiator(this, TransactionOptions.DEFAULTS.withName(name)).begin(scope, mode);
            } catch (SynodException error) {
                throw error.conceal();
            }
            return new IncomingCall(scope);
        }

        Scope scope = new Scope(this, Scope.Kind.CALLEE, route, headers);
        scope.isReadOnly = mode.isReadOnly();
        Map<String, String> withContext = new HashMap<>(headers);
        withContext.compute(Transaction.CONTEXT_HEADER, (key, none) -> header.apply(key));
        Request request = mode.addTo(new Request("join"))
                .with("method", method)
                .with("route", name)
                .with("headers", withContext);
        scope.open(() -> agent.open(request, Channel.TIMEOUT_MS));
        return new IncomingCall(scope);
    }

    /**
     * Publishes a message if the connection's transaction commits. In a transaction or handler, the connection must be
     * enlisted. Elsewhere, its local transaction decides.
     */
    public void publish(Connection connection, Event event) throws SQLException {
        publishMany(connection, List.of(event));
    }

    /** Like {@link #publish}, for any number of messages in one statement. If one is invalid, none is published. */
    public void publishMany(Connection connection, List<Event> events) throws SQLException {
        requireEnabled();
        publisher.publish(connection, events);
    }

    /**
     * Registers the handler of a topic, for {@link #startWorkers}. What it writes to this data source takes effect
     * exactly once, in order per key. It cannot use another one. See also {@link PermanentException}.
     *
     * @param concurrency the number of handlers that run at once in this process; the pool needs one connection more
     */
    public void consume(String topic, DataSource dataSource, int concurrency, Message.Handler handler) {
        consume(topic, dataSource, concurrency, null, handler);
    }

    /** Registers a handler that may run for {@code timeout}, or if that is null for the default of 20 s. */
    public void consume(
            String topic, DataSource dataSource, int concurrency, Duration timeout, Message.Handler handler) {
        consume(topic, dataSource, concurrency, timeout, false, handler);
    }

    /**
     * Registers a handler that may be the initiator of a global transaction.
     *
     * @param transactional whether the handler runs in one, so that it can make calls, run steps, take locks and use any
     *     registered pool. The message then takes effect exactly once in all services. {@code timeout} is that
     *     transaction's deadline, and at most 300 s.
     */
    public void consume(
            String topic,
            DataSource dataSource,
            int concurrency,
            Duration timeout,
            boolean transactional,
            Message.Handler handler) {
        Worker.Mode mode = transactional ? Worker.Mode.TRANSACTIONAL : Worker.Mode.SINGLE;
        subscribeToTopic(topic, dataSource, mode, concurrency, timeout, messages -> handler.handle(messages.get(0)));
    }

    /**
     * Like {@link #consume}, for a handler that applies 1 to 256 messages in one local transaction. They have no
     * duplicates, and are in order per key. If the handler throws, or takes over 1 s for several messages, it is rolled
     * back, and each message is handled again in a list of its own. Only a message that fails alone spends an attempt.
     */
    public void consumeBatch(String topic, DataSource dataSource, int concurrency, Message.BatchHandler handler) {
        consumeBatch(topic, dataSource, concurrency, null, handler);
    }

    /** Registers a batch handler that may run for {@code timeout} with one message, or if that is null for 20 s. */
    public void consumeBatch(
            String topic, DataSource dataSource, int concurrency, Duration timeout, Message.BatchHandler handler) {
        subscribeToTopic(topic, dataSource, Worker.Mode.BATCH, concurrency, timeout, handler);
    }

    /** Registers a step's confirm and cancel for {@link #startWorkers}, and returns what runs its try. */
    public <I, O> Step.Runner<I, O> step(String name, Class<I> inputType, Class<O> outputType, Step<I, O> step) {
        if (disabledBy != null) {
            return input -> {
                throw disabled();
            };
        }
        String database = step.database() == null ? null : RegisteredPool.of(step.database()).database;
        subscribe(new Worker.Subscription(
                Worker.Mode.STEP, name, database, null, step.concurrency(), step.timeout(), reply -> {
                    Reply.StepJob job = reply.step;
                    I input = json.decode(job.input(), inputType);
                    if (job.isCancel()) step.onCancel(job.context(), input);
                    else step.onConfirm(job.context(), input, json.decode(job.output(), outputType));
                }));
        return input -> {
            if (Transaction.current().isEmpty()) {
                if (Scope.current() != null) throw Scope.current().reject(Scope.notInTransaction("run a step"));
                throw new UsageException("the step '" + name + "' was run without a global transaction; begin one");
            }
            Scope scope = Scope.current();
            try {
                String stored = json.encode(input);
                // The try gets the same input as the confirm or cancel, so that the loss of a field shows at once.
                I decoded = json.decode(stored, inputType);
                scope.ranStep = true;
                Reply intent = scope.request(new Request("try")
                        .with("database", database)
                        .with("step", name)
                        .with("input", stored));
                var context = new Step.Context(intent.id, intent.key);
                scope.savepoints.onTry(context.id());
                O output = outside(() -> step.onTry(context, decoded));
                scope.request(new Request("tried").with("id", context.id()).with("output", encode(output, outputType)));
                return output;
            } catch (Throwable error) {
                scope.fail(error);
                throw error;
            }
        };
    }

    /**
     * Handles a step's request as its provider: at most once, and only in a legal order. The handler's writes to the
     * data source commit with that record. A duplicate of a try gets the first result, and the other phases return
     * null. A cancel without a try succeeds without the handler.
     *
     * @param id the step's id, from its caller
     * @param input everything else that the handler takes from the request; a duplicate must have the same JSON
     * @throws AbortedException with a {@link AbortedException#reason reason} for a request in an illegal order
     * @throws InDoubtException if the agent or the standby has not confirmed the commit. The request is safe to repeat.
     */
    public <T, E extends Throwable> T barrier(
            DataSource dataSource, String id, Step.Phase phase, Object input, Class<T> outputType, Work<T, E> handler)
            throws E {
        return barrier(dataSource, id, phase, input, outputType, null, handler);
    }

    /** Runs a barrier whose handler may run for {@code timeout}, or if that is null for the default of 20 s. */
    public <T, E extends Throwable> T barrier(
            DataSource dataSource,
            String id,
            Step.Phase phase,
            Object input,
            Class<T> outputType,
            Duration timeout,
            Work<T, E> handler)
            throws E {
        requireEnabled();
        RegisteredPool recorder = RegisteredPool.of(dataSource);
        var request = new Request("barrier")
                .with("database", recorder.database)
                .with("timeout_ms", Timers.toMillis(timeout))
                .with("id", id)
                .with("phase", phase.name().toLowerCase(Locale.ROOT))
                .with("input", json.encode(input));
        Scope scope = new Scope(this, Scope.Kind.BARRIER, null, new HashMap<>());
        scope.recorder = recorder;
        Reply opening = scope.open(() -> agent.open(request, BARRIER_TIMEOUT_MS));
        if (opening.output != null) {
            scope.skip(opening);
        } else {
            scope.<T, E>run(() -> {
                T output = handler.run();
                if (phase == Step.Phase.TRY) scope.output = encode(output, outputType);
                return output;
            });
        }
        return json.decode(scope.ending.output, outputType);
    }

    /** Returns whether a transaction that was in doubt has committed. If it is undecided, it aborts. Tries for 30 s. */
    public boolean resolve(String gtid) {
        requireEnabled();
        return agent.resolve(gtid);
    }

    /** Throws {@link AbortedException} unless an agent accepts a new connection. */
    public void ping() {
        requireEnabled();
        agent.connect().close();
    }

    /** Throws {@link UsageException} if this instance is {@linkplain Builder#disabledBy disabled}. */
    public void requireEnabled() {
        if (disabledBy != null) throw disabled();
    }

    /** Returns the library that manages local transactions. */
    public TransactionFramework framework() {
        return framework;
    }

    /**
     * Runs the consumers, confirms and cancels. Returns when each worker has subscribed, or has failed to and keeps
     * trying.
     */
    public synchronized void startWorkers() throws InterruptedException {
        if (workers != null) return;
        workers = new ArrayList<>();
        // In test mode, handlers run only when the test asks for them.
        if (StandIn.current() != null) return;
        for (Worker.Subscription subscription : subscriptions) {
            for (int number = 0; number < subscription.concurrency(); number++) {
                workers.add(new Worker(this, subscription, number));
            }
        }
        Worker.startAll(workers);
        for (Worker worker : workers) worker.started.await();
    }

    /**
     * Waits for the running handlers until their timeouts, stops the workers, waits up to 30 s for the after-commit hooks
     * of routes, and closes the idle connections. The instance stays usable.
     */
    @Override
    public synchronized void close() {
        try {
            if (workers != null) {
                workers.forEach(Worker::requestStop);
                for (Worker worker : workers) worker.awaitStop();
            }
            hookRunner.drain();
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        } finally {
            workers = null;
            agent.close();
            publisher.hints.close();
        }
    }

    /** Returns the handlers of a topic, or that of a step on a database. */
    synchronized List<Worker.Subscription> subscriptionsTo(String field, String name, String database) {
        return subscriptions.stream()
                .filter(known -> known.field().equals(field) && known.name().equals(name))
                .filter(known -> known.isTopic() || Objects.equals(known.database(), database))
                .toList();
    }

    private UsageException disabled() {
        return new UsageException("Synod was used although " + disabledBy + "; remove that setting, and run an agent");
    }

    private void subscribeToTopic(
            String topic,
            DataSource dataSource,
            Worker.Mode mode,
            int concurrency,
            Duration timeout,
            Message.BatchHandler handler) {
        if (disabledBy != null) return;
        RegisteredPool pool = RegisteredPool.of(dataSource);
        // The agent records a transactional consumer's message itself.
        RegisteredPool recorder = mode == Worker.Mode.TRANSACTIONAL ? null : pool;
        Worker.JobHandler decoding = reply -> handler.handle(reply.messages);
        subscribe(new Worker.Subscription(mode, topic, pool.database, recorder, concurrency, timeout, decoding));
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

    /** Checks that the value can be decoded again, because that happens when it is too late to fail. */
    private String encode(Object value, Class<?> type) {
        String text = json.encode(value);
        json.decode(text, type);
        return text;
    }
}
