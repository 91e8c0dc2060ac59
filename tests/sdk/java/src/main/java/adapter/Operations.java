package adapter;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.AbortedException;
import example.synod.Event;
import example.synod.InDoubtException;
import example.synod.RetryableException;
import example.synod.Step;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Field;
import java.lang.reflect.Method;
import java.net.HttpURLConnection;
import java.net.URI;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import javax.sql.DataSource;
import tools.jackson.databind.JsonNode;
import tools.jackson.databind.json.JsonMapper;

/** What the adapters share. {@code tests/sdk/README.md} specifies them. */
public abstract class Operations implements Step<String, Void> {
    public static final JsonMapper JSON = JsonMapper.shared();
    /** A library and a driver, such as {@code jpa-mariadb}. */
    public static final String[] INTEGRATION =
            System.getenv().getOrDefault("INTEGRATION", "").split("-");

    protected final Synod synod;
    protected final Map<String, DataSource> databases;
    private final Step.Runner<String, Void> payment;
    private volatile Connection kept;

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
        return pool;
    }

    public static HikariDataSource pool(String name) {
        return pool(INTEGRATION[1], System.getenv("DATABASE_" + name.toUpperCase(Locale.ROOT)), 2);
    }

    protected abstract void initiate(JsonNode ops, TransactionOptions options) throws Exception;

    protected abstract Connection connection(String database) throws SQLException;

    protected abstract void call(String url, String body, boolean discards) throws Exception;

    protected void callGrpc(String address, String ops, boolean discards) {
        throw new UnsupportedOperationException();
    }

    protected void hook(String event) {}

    protected void execute(String database, String sql) throws SQLException {
        execute(connection(database), sql);
    }

    protected void save(String database, String id) throws SQLException {
        execute(database, "INSERT INTO ledger VALUES ('" + id + "')");
    }

    protected void publish(Event event) throws SQLException {
        synod.publish(connection("a"), event);
    }

    protected boolean isRetryable(Exception error) {
        return error instanceof RetryableException;
    }

    /** Serves every route but {@code /join}. */
    public Map<String, Object> respond(String route, JsonNode body) {
        Map<String, Object> response = new HashMap<>(Map.of("outcome", "committed"));
        try {
            response.put("output", route(route, body));
        } catch (Exception error) {
            String reason =
                    error instanceof AbortedException own && !"sibling".equals(own.reason()) ? own.reason() : null;
            response.put(
                    "outcome",
                    error instanceof InDoubtException
                            ? "in_doubt"
                            : isRetryable(error) ? "retry" : reason == null ? "aborted" : reason);
            response.put("message", error.toString());
        }
        return response;
    }

    private Integer route(String route, JsonNode body) throws Exception {
        switch (route) {
            case "initiate" ->
                initiate(
                        body.path("ops"),
                        TransactionOptions.DEFAULTS
                                .withDeadline(Duration.ofMillis(
                                        body.path("deadline_ms").asLong(30_000)))
                                .withMaxAttempts(body.path("max_attempts").asInt(0)));
            case "late" -> execute(kept, body.path("sql").asString());
            case "local" -> {
                try (Connection connection = databases.get("a").getConnection()) {
                    execute(connection, body.path("sql").asString());
                }
            }
            case "reset" -> returnToFirstAgent();
            default -> {
                var phase = Step.Phase.valueOf(body.path("phase").asString().toUpperCase(Locale.ROOT));
                return synod.barrier(
                        databases.get("a"),
                        body.path("id").asString(),
                        phase,
                        body.path("input"),
                        Integer.class,
                        () -> {
                            work(body.path("ops"), 0);
                            return body.path("output").asInt();
                        });
            }
        }
        return null;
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
        String database = op.path("database").asString("");
        if (op.has("sql")) execute(database, op.path("sql").asString());
        if (op.has("orm")) save(database, op.path("orm").asString());
        if (op.path("native").asString("").equals("commit"))
            connection(database).commit();
        if (op.path("native").asString("").equals("rollback"))
            connection(database).rollback();
        if (op.has("keep")) execute(kept = connection(op.path("keep").asString()), "SELECT 1");
        if (op.has("hook")) hook(op.path("hook").asString());
        if (op.has("publish")) publish(new Event("events", op.path("key").asString(), op.path("publish")));
        if (op.has("call"))
            call(op.path("call").asString() + "/join", "{\"ops\":" + op.path("ops") + "}", op.has("discard"));
        if (op.has("grpc")) callGrpc(op.path("grpc").asString(), op.path("ops").toString(), op.has("discard"));
        if (op.has("step")) payment.run(op.path("step").asString());
        if (op.has("lock"))
            Transaction.current().orElseThrow().lock(op.path("lock").asString());
        if (op.has("note")) note(op.path("note").asString(), "");
        if (op.has("sleep")) Thread.sleep(op.path("sleep").asLong());
        if (op.has("fail") && (attempt == 1 || op.path("fail").asString().equals("permanent"))) {
            throw new IllegalStateException("the work failed");
        }
    }

    private static void execute(Connection connection, String sql) throws SQLException {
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
    public Void onTry(Context step, String input) {
        note("try", input);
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
    public String database() {
        return "a";
    }
}
