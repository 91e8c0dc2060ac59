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
        if (events.size() == 1) {
            executeSingle(
                    connection, isPostgres ? postgresSingleSql : "CALL synod_publish(?, ?, ?, ?, ?)", events.get(0));
        } else {
            executeArray(connection, isPostgres ? postgresArraySql : "CALL synod_publish_many(?)", events);
        }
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

    private void executeSingle(Connection connection, String sql, Event event) throws SQLException {
        try (PreparedStatement publish = connection.prepareStatement(sql)) {
            publish.setString(1, event.topic());
            publish.setBytes(2, bodyOf(event));
            publish.setString(3, event.key());
            publish.setString(4, Channel.JSON.encode(headersOf(event)));
            publish.setString(5, event.deliverAt() == null ? null : UTC_TIME.format(event.deliverAt()));
            publish.execute();
        }
    }

    private void executeArray(Connection connection, String sql, List<Event> events) throws SQLException {
        String array =
                Channel.JSON.encode(events.stream().map(this::toArrayElement).toList());
        try (PreparedStatement publish = connection.prepareStatement(sql)) {
            publish.setString(1, array);
            publish.execute();
        }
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
