package adapter;

import com.alibaba.druid.filter.stat.StatFilter;
import com.alibaba.druid.pool.DruidDataSource;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.json.JsonMapper;
import com.zaxxer.hikari.HikariDataSource;
import example.synod.AbortedException;
import example.synod.AfterCommitException;
import example.synod.Committed;
import example.synod.Event;
import example.synod.InDoubtException;
import example.synod.Message;
import example.synod.RetryableException;
import example.synod.Step;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.Work;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.net.HttpURLConnection;
import java.net.URI;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.sql.Statement;
import java.time.Duration;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import org.springframework.jdbc.core.JdbcTemplate;

/** What the adapters share. {@code tests/sdk/README.md} specifies them. */
public abstract class Operations implements Step<String, Void> {
    public static final JsonMapper JSON = new JsonMapper();
    /** A library, a driver and any other libraries, such as {@code jpa-mariadb druid feign}. */
    public static final String[] INTEGRATION =
            System.getenv().getOrDefault("INTEGRATION", "").split("[- ]");

    protected final Synod synod;
    protected final Map<String, DataSource> databases;
    private final Step.Runner<String, Void> payment;
    private volatile Connection kept;
    private volatile Thread latestInitiator;

    @SuppressWarnings("this-escape") // The step does not run before the workers start.
    protected Operations(Synod synod, DataSource a, DataSource b) {
        this.synod = synod;
        this.databases = Map.of("a", a, "b", b);
        this.payment = synod.step("payment", String.class, Void.class, this);
    }

    /** Takes the agent's kind of URL. */
    public static HikariDataSource pool(String driver, String url, int size) {
        URI target = URI.create(url);
        String[] login = (target.getUserInfo() + ":").split(":", -1);
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:" + driver + "://" + target.getHost() + ":" + target.getPort() + target.getPath());
        pool.setUsername(login[0]);
        pool.setPassword(login[1]);
        pool.setMaximumPoolSize(size);
        if (System.getenv("MULTI_STATEMENTS") != null) pool.addDataSourceProperty("allowMultiQueries", "true");
        return pool;
    }

    public static DataSource pool(String name) {
        HikariDataSource hikari = pool(INTEGRATION[1], System.getenv("DATABASE_" + name.toUpperCase(Locale.ROOT)), 3);
        return uses("druid") ? druidLike(hikari) : hikari;
    }

    /** Returns a Druid pool with the settings of one that has not started. */
    private static DruidDataSource druidLike(HikariDataSource settings) {
        DruidDataSource pool = new DruidDataSource();
        pool.setUrl(settings.getJdbcUrl());
        pool.setUsername(settings.getUsername());
        pool.setPassword(settings.getPassword());
        pool.setConnectProperties(settings.getDataSourceProperties());
        pool.setMaxActive(settings.getMaximumPoolSize());
        pool.setMinIdle(settings.getMaximumPoolSize());
        pool.setMaxWait(settings.getConnectionTimeout());
        // As HikariCP does, check a connection that has been idle for this long.
        pool.setTimeBetweenEvictionRunsMillis(500);
        pool.setValidationQuery("SELECT 1");
        // With any filter, Druid wraps the driver's objects a second time.
        pool.setProxyFilters(List.of(new StatFilter()));
        return pool;
    }

    public static boolean uses(String library) {
        return List.of(INTEGRATION).contains(library);
    }

    protected abstract Committed<?> initiate(JsonNode ops, TransactionOptions options) throws Exception;

    protected abstract Connection connection(String database) throws SQLException;

    protected abstract void runLocalTransaction(String sql, String end) throws SQLException;

    /** Runs work in the library's own nested transaction on {@code a}. */
    protected void runInSavepoint(Work<?, Exception> work, boolean commits) throws Exception {
        Connection connection = connection("a");
        Savepoint savepoint = connection.setSavepoint();
        work.run();
        if (commits) connection.releaseSavepoint(savepoint);
        else connection.rollback(savepoint);
    }

    /** Runs a statement and then the work in the library's own local transaction on {@code a}, and rolls that back. */
    protected abstract void enclose(String sql, Work<?, Exception> work) throws Exception;

    protected abstract Executor executor();

    protected abstract void call(String url, String body, boolean discards) throws Exception;

    protected void callGrpc(String address, String ops, boolean discards) {
        throw new UnsupportedOperationException();
    }

    protected void hook(String event) {
        Transaction.current().orElseThrow().afterCommit(() -> runHook(event));
    }

    protected void setRollbackOnly() {
        Transaction.current().orElseThrow().setRollbackOnly();
    }

    protected void execute(String database, String sql) throws SQLException {
        execute(connection(database), sql);
    }

    protected void executeOnPool(String database, String sql) {
        new JdbcTemplate(databases.get(database)).execute(sql);
    }

    /** Runs an after-commit hook. */
    protected void runHook(String event) {
        if (event.startsWith("write:")) executeOnPool("a", insert(event));
        note(event, "");
    }

    private static String insert(String id) {
        return "INSERT INTO ledger VALUES ('" + id + "')";
    }

    protected void save(String database, String id) throws SQLException {
        execute(database, insert(id));
    }

    protected void publish(Event event) throws SQLException {
        synod.publish(connection("a"), event);
    }

    protected void publishMany(List<Event> events) throws SQLException {
        synod.publishMany(connection("a"), events);
    }

    protected boolean isRetryable(Exception error) {
        return error instanceof RetryableException;
    }

    /** Serves the routes that do not join. */
    public Map<String, Object> respond(String route, JsonNode body) {
        Map<String, Object> response = new HashMap<>(Map.of("outcome", "committed"));
        try {
            route(route, body, response);
        } catch (Exception error) {
            response.put("outcome", outcomeOf(error));
            response.put("message", error.toString());
            if (error instanceof SynodException own) response.put("status", own.status());
            // The starter wraps a deadlock in one of Spring's exceptions.
            Throwable unwrapped = error instanceof SynodException ? error : error.getCause();
            if (unwrapped instanceof RetryableException retryable) response.put("reason", retryable.reason());
            if (error instanceof InDoubtException inDoubt) response.put("gtid", inDoubt.gtid());
        }
        // A pending interrupt would close the response's socket.
        Thread.interrupted();
        return response;
    }

    private String outcomeOf(Exception error) {
        if (error instanceof InDoubtException) return "in_doubt";
        if (error instanceof AfterCommitException) return "committed";
        if (isRetryable(error)) return "retry";
        String reason = error instanceof AbortedException own ? own.reason() : null;
        return reason == null || reason.equals("sibling") ? "aborted" : reason;
    }

    private static TransactionOptions options(JsonNode body) {
        TransactionOptions options = TransactionOptions.DEFAULTS.withSkipVisibilityWait(
                body.path("skip_visibility_wait").asBoolean());
        if (body.has("deadline_ms")) {
            options = options.withDeadline(
                    Duration.ofMillis(body.path("deadline_ms").asLong()));
        }
        return body.has("max_attempts")
                ? options.withMaxAttempts(body.path("max_attempts").asInt())
                : options;
    }

    private void route(String route, JsonNode body, Map<String, Object> response) throws Exception {
        switch (route) {
            case "initiate" -> {
                latestInitiator = Thread.currentThread();
                Committed<?> result = initiate(body.path("ops"), options(body));
                response.put("visible", result.visible());
                response.put("gtid", result.gtid());
            }
            case "interrupt" -> latestInitiator.interrupt();
            case "resolve" ->
                response.put("outcome", synod.resolve(body.path("gtid").asText()) ? "committed" : "aborted");
            case "late" -> execute(kept, body.path("sql").asText());
            case "local" -> executeOnPool("a", body.path("sql").asText());
            case "enclosed" ->
                enclose(body.path("sql").asText(), () -> initiate(body.path("ops"), TransactionOptions.DEFAULTS));
            case "unmarked/join" -> executeOnPool("a", body.at("/ops/0/sql").asText());
            case "reset" -> returnToFirstAgent();
            default -> {
                var phase = Step.Phase.valueOf(body.path("phase").asText().toUpperCase(Locale.ROOT));
                Integer output = synod.barrier(
                        databases.get("a"),
                        body.path("id").asText(),
                        phase,
                        body.path("input").asInt(),
                        Integer.class,
                        Duration.ofSeconds(23),
                        () -> {
                            work(body.path("ops"), 0);
                            return body.path("output").asInt();
                        });
                response.put("output", output);
            }
        }
    }

    /** Handles a batch. The SDK enlists the consumer's database. */
    public void consumeBatch(List<Message> messages) throws Exception {
        for (Message message : messages) work(JSON.readTree(message.body()), message.attempt());
    }

    /** Returns the response's status. */
    public int work(JsonNode ops, int attempt) throws Exception {
        int status = 200;
        for (JsonNode op : ops) {
            try {
                status = op.path("status").asInt(status);
                perform(op, attempt);
            } catch (Exception error) {
                if (!op.path("ignore").asBoolean(false)) throw error;
            }
        }
        return status;
    }

    private void perform(JsonNode op, int attempt) throws Exception {
        String database = op.path("database").asText("");
        String target = op.path("on").asText("handle");
        if (op.has("independent")) {
            // In Spring, a read-only route has no transaction unless its caller has one.
            Transaction.current()
                    .ifPresent(txn -> txn.independentBy(op.path("independent").asText()));
        }
        if (op.has("rollback_only")) setRollbackOnly();
        if (op.has("sql")) executeOn(target, database, op.path("sql").asText());
        if (op.has("local")) {
            runLocalTransaction(op.path("local").asText(), op.path("end").asText());
        }
        if (op.has("savepoint")) {
            runInSavepoint(
                    () -> work(op.path("savepoint"), attempt),
                    op.path("end").asText().equals("commit"));
        }
        if (op.has("spawn")) throw new UnsupportedOperationException("a transaction belongs to one thread");
        if (op.has("foreign")) {
            var task = new FutureTask<>(() -> initiate(op.path("foreign"), TransactionOptions.DEFAULTS));
            new Thread(task).start();
            task.get();
        }
        if (op.has("orm")) save(database, op.path("orm").asText());
        if (op.path("native").asText("").equals("commit")) {
            connection(database).commit();
        }
        if (op.path("native").asText("").equals("rollback")) {
            connection(database).rollback();
        }
        if (op.has("keep")) execute(kept = connection(op.path("keep").asText()), "SELECT 1");
        if (op.has("hook")) hook(op.path("hook").asText());
        if (op.has("publish")) {
            Event event = new Event(
                    op.path("topic").asText("events"),
                    op.path("key").asText(),
                    op.path("publish").toString());
            List<Event> copies = Collections.nCopies(op.path("count").asInt(1), event);
            if (target.equals("pool")) synod.publishMany(databases.get("a").getConnection(), copies);
            else if (op.has("count")) publishMany(copies);
            else publish(event);
        }
        if (op.has("call")) {
            call(op.path("call").asText() + "/join", "{\"ops\":" + op.path("ops") + "}", op.has("discard"));
        }
        if (op.has("grpc")) callGrpc(op.path("grpc").asText(), op.path("ops").toString(), op.has("discard"));
        if (op.has("step")) payment.run(op.path("step").asText());
        if (op.has("lock")) {
            Transaction.current().orElseThrow().lock(op.path("lock").asText());
        }
        if (op.has("note")) note(op.path("note").asText(), "");
        if (op.has("hang")) {
            note(op.path("hang").asText(), System.getenv("LISTEN"));
            Thread.sleep(Long.MAX_VALUE);
        }
        if (op.has("probe")) probe();
        if (op.has("nest")) initiate(op.path("nest"), TransactionOptions.DEFAULTS);
        if (op.has("sleep")) Thread.sleep(op.path("sleep").asLong());
        if (op.has("fail") && (attempt == 1 || op.path("fail").asText().equals("permanent"))) {
            throw new IOException("the work failed");
        }
    }

    private static void probe() throws IOException {
        var request = (HttpURLConnection)
                URI.create(System.getenv("PEER") + "/probe").toURL().openConnection();
        request.setRequestMethod("POST");
        int status = request.getResponseCode();
        request.disconnect();
        if (status != 200)
            throw new IOException("the work failed", new RetryableException("the peer is unavailable", null));
    }

    private void executeOn(String target, String database, String sql) throws SQLException {
        switch (target) {
            case "pool" -> executeOnPool(database, sql);
            case "detached" ->
                CompletableFuture.runAsync(() -> executeOnPool(database, sql), executor())
                        .join();
            case "unregistered" -> {
                try (HikariDataSource unregistered = pool(INTEGRATION[1], System.getenv("DATABASE_A"), 1)) {
                    new JdbcTemplate(unregistered).execute(sql);
                }
            }
            case "outside" ->
                synod.outside(() -> {
                    executeOnPool(database, sql);
                    return null;
                });
            default -> execute(database, sql);
        }
    }

    protected static void execute(Connection connection, String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }

    /** Spring's instance cannot be replaced. */
    private void returnToFirstAgent() throws ReflectiveOperationException {
        Field field = Synod.class.getDeclaredField("agent");
        Field first = field.getType().getDeclaredField("first");
        Method close = field.getType().getDeclaredMethod("close");
        Field.setAccessible(new java.lang.reflect.AccessibleObject[] {field, first, close}, true);
        first.set(field.get(synod), 0);
        close.invoke(field.get(synod));
    }

    public static void note(String event, String text) {
        try {
            var request = (HttpURLConnection)
                    URI.create(System.getenv("PEER") + "/note/" + event).toURL().openConnection();
            request.setDoOutput(true);
            request.getOutputStream().write(text.getBytes());
            request.getInputStream().close();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    @Override
    public Duration timeout() {
        return Duration.ofSeconds(22);
    }

    @Override
    public Void onTry(Context step, String input) {
        note("try", input);
        if (input.startsWith("write:")) executeOnPool("a", insert(input));
        if (input.startsWith("barrier:")) {
            try {
                synod.barrier(database(), step.id(), Phase.TRY, input, Void.class, () -> {
                    execute("a", insert(input));
                    return null;
                });
            } catch (SQLException error) {
                throw new IllegalStateException(error);
            }
        }
        return null;
    }

    @Override
    public void onConfirm(Context step, String input, Void output) {
        note("confirm", input);
    }

    @Override
    public void onCancel(Context step, String input) {
        note("cancel", input);
    }

    @Override
    public DataSource database() {
        return databases.get("a");
    }
}
