package example.synod;

import static java.nio.charset.StandardCharsets.UTF_8;

import example.synod.json.JsonCodec;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.time.Instant;
import java.time.ZoneOffset;
import java.time.format.DateTimeFormatter;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;

/** Publishing is one SQL statement, so it needs no agent and works in any local transaction. */
final class Publisher {
    private static final DateTimeFormatter UTC_TIME = DateTimeFormatter.ofPattern(
                    "uuuu-MM-dd HH:mm:ss.SSSSSS", Locale.ROOT)
            .withZone(ZoneOffset.UTC);

    /**
     * The placeholder for a text in base64. MySQL's drivers paste values into the SQL, and must escape them as the
     * session's {@code sql_mode} requires, which can change without their knowledge. Base64 needs no escaping.
     */
    private static final String MYSQL_TEXT = "CONVERT(FROM_BASE64(?) USING utf8mb4)";

    private static final String MYSQL_SINGLE_SQL =
            "CALL synod_publish(%1$s, FROM_BASE64(?), %1$s, %1$s, ?)".formatted(MYSQL_TEXT);
    private static final String MYSQL_ARRAY_SQL = "CALL synod_publish_many(%s)".formatted(MYSQL_TEXT);

    final Hints hints;
    private final JsonCodec json;
    private final String postgresSingleSql;
    private final String postgresArraySql;

    Publisher(String schema, JsonCodec json, Hints hints) {
        this.json = json;
        this.hints = hints;
        String select = "SELECT \"" + schema.replace("\"", "\"\"") + "\".";
        postgresSingleSql =
                select + "publish(?::text, ?::bytea, ?::text, ?::text::jsonb, ?::text::timestamp AT TIME ZONE 'UTC')";
        postgresArraySql = select + "publish_many(?::text::jsonb)";
    }

    void publish(Connection connection, List<Event> events) throws SQLException {
        if (events.isEmpty()) return;
        Scope scope = Scope.current();
        if (scope != null && !StandIn.passesThrough(connection) && !connection.isWrapperFor(EnlistedConnection.class)) {
            throw scope.reject("publish got a connection that is not enlisted, so the message would survive an abort; "
                    + "enlist a registered pool, or use Synod.outside to publish regardless of the outcome");
        }
        StandIn standIn = scope == null ? StandIn.current() : scope.standIn();
        if (standIn != null) {
            // If one cannot be encoded, none is recorded.
            List<Message> messages = events.stream().map(this::toMessage).toList();
            for (int index = 0; index < events.size(); index++) {
                standIn.publish(connection, events.get(index), messages.get(index));
            }
            return;
        }
        String database = scope == null
                ? null
                : connection.unwrap(EnlistedConnection.class).pool().database;
        boolean isPostgres = connection.getMetaData().getDatabaseProductName().equals("PostgreSQL");
        if (events.size() == 1) executeSingle(connection, isPostgres, events.get(0));
        else executeArray(connection, isPostgres, events);
        Hints destination = scope == null ? hints : scope.synod.publisher.hints;
        for (Event event : events) {
            if (event.deliverAt() == null) destination.add(database, event.topic());
        }
    }

    /** Returns what the consumer of an event gets in test mode. */
    Message toMessage(Event event) {
        String id = UUID.randomUUID().toString();
        byte[] key = Objects.toString(event.key(), "").getBytes(UTF_8);
        return new Message("test", id, event.topic(), key, bodyOf(event), headersOf(event), Instant.now(), 1);
    }

    private void executeSingle(Connection connection, boolean isPostgres, Event event) throws SQLException {
        String sql = isPostgres ? postgresSingleSql : MYSQL_SINGLE_SQL;
        try (PreparedStatement publish = connection.prepareStatement(sql)) {
            publish.setString(1, toParameter(event.topic(), isPostgres));
            if (isPostgres) publish.setBytes(2, bodyOf(event));
            else publish.setString(2, Base64.getEncoder().encodeToString(bodyOf(event)));
            publish.setString(3, toParameter(event.key(), isPostgres));
            publish.setString(4, toParameter(Channel.JSON.encode(headersOf(event)), isPostgres));
            publish.setString(5, event.deliverAt() == null ? null : UTC_TIME.format(event.deliverAt()));
            publish.execute();
        }
    }

    private void executeArray(Connection connection, boolean isPostgres, List<Event> events) throws SQLException {
        String sql = isPostgres ? postgresArraySql : MYSQL_ARRAY_SQL;
        String array =
                Channel.JSON.encode(events.stream().map(this::toArrayElement).toList());
        try (PreparedStatement publish = connection.prepareStatement(sql)) {
            publish.setString(1, toParameter(array, isPostgres));
            publish.execute();
        }
    }

    private static String toParameter(String text, boolean isPostgres) {
        return isPostgres || text == null ? text : Base64.getEncoder().encodeToString(text.getBytes(UTF_8));
    }

    private Map<String, Object> toArrayElement(Event event) {
        Map<String, Object> element = new HashMap<>();
        element.put("topic", event.topic());
        element.put("body", Base64.getEncoder().encodeToString(bodyOf(event)));
        if (event.key() != null) element.put("key", event.key());
        Map<String, String> headers = headersOf(event);
        if (!headers.isEmpty()) element.put("headers", headers);
        if (event.deliverAt() != null) element.put("deliver_at", UTC_TIME.format(event.deliverAt()));
        return element;
    }

    private byte[] bodyOf(Event event) {
        if (event.body() instanceof byte[] bytes) return bytes;
        return (event.body() instanceof String text ? text : json.encode(event.body())).getBytes(UTF_8);
    }

    private static Map<String, String> headersOf(Event event) {
        Map<String, String> headers = new HashMap<>();
        if (Scope.current() != null) headers.putAll(Scope.current().traceHeaders);
        headers.keySet().retainAll(List.of("traceparent", "tracestate"));
        boolean isJson = !(event.body() instanceof String || event.body() instanceof byte[]);
        if (isJson) headers.put("content-type", "application/json");
        headers.putAll(event.headers());
        return headers;
    }
}
