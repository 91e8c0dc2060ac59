package rules;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import com.fasterxml.jackson.databind.JsonNode;
import example.synod.Event;
import example.synod.JoinMode;
import example.synod.RegisteredPool;
import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Work;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.UnaryOperator;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;

/** No value becomes SQL, and no private text reaches timelines or the public. */
@NeedsMySql
class LeaksTest {
    static final String POSTGRES_URL = Databases.postgres("leaks");
    static final String MYSQL_URL = Databases.mysql("leaks");

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("postgresql", POSTGRES_URL).with("mysql", MYSQL_URL);

    @ParameterizedTest
    @ValueSource(strings = {"postgresql", "mysql", "mariadb"})
    void anyTextIsPublishedWhateverTheSessionDoesWithBackslashes(String driver) throws Exception {
        boolean isPostgres = driver.equals("postgresql");
        String text = "O'Brien \\ \"?\" ü 🙂";
        List<List<String>> received = new CopyOnWriteArrayList<>();
        var original = Databases.pool(driver, isPostgres ? POSTGRES_URL : MYSQL_URL, 3);
        try (RegisteredPool pool = Synod.register(original, isPostgres ? driver : "mysql");
                Synod synod = Synod.builder().build();
                Connection connection = pool.getConnection()) {
            synod.consume(
                    driver,
                    pool,
                    1,
                    message -> received.add(List.of(
                            new String(message.key(), UTF_8),
                            new String(message.body(), UTF_8),
                            message.headers().get("name"))));
            synod.startWorkers();
            connection
                    .createStatement()
                    .execute(
                            isPostgres
                                    ? "SET standard_conforming_strings = off"
                                    : "SET sql_mode = 'NO_BACKSLASH_ESCAPES'");
            Event event = new Event(driver, text, text, Map.of("name", text), null);
            connection.setAutoCommit(false);
            synod.publish(connection, event);
            synod.publishMany(connection, List.of(event, event));
            connection.commit();
            await().atMost(Duration.ofMinutes(1)).until(() -> received.size() == 3);
        }
        assertThat(received).isEqualTo(Collections.nCopies(3, List.of(text, text, text)));
    }

    @Test
    void wrappedErrorHasItsCodeTableAndConstraint() throws Exception {
        try (RegisteredPool pool = Synod.register(Databases.pool(POSTGRES_URL), "postgresql")) {
            new JdbcTemplate(pool).execute("CREATE TABLE cards (n INT PRIMARY KEY)");
            JsonNode error = reportedError(() -> {
                try {
                    return pool.enlist().createStatement().execute("INSERT INTO cards VALUES (4242), (4242)");
                } catch (SQLException cause) {
                    throw new IllegalStateException(cause);
                }
            });
            assertThat(List.of(error.path("code"), error.path("table"), error.path("constraint")))
                    .map(JsonNode::asText)
                    .containsExactly("23505", "cards", "cards_pkey");
        }
    }

    @Test
    void retryableErrorDoesNotQuoteADatabase() throws Exception {
        SQLException cause = new SQLException("Duplicate entry '4242'", "23000", 1062);
        assertThat(reportedError(throwing(new RetryableException(cause.toString(), cause)))
                        .path("message")
                        .asText())
                .isEqualTo("a database reported the error 1062");
    }

    @Test
    void applicationsOwnWordsAreReportedWithoutTheDatabases() throws Exception {
        assertThat(ownMessageOf(error -> new Exception("card declined", error)))
                .isEqualTo("java.lang.Exception: card declined");
        assertThat(ownMessageOf(error -> new Exception("card declined: " + error, error)))
                .isEqualTo("java.lang.Exception: card declined");
        assertThat(ownMessageOf(error ->
                        new Exception("card declined: " + error.getCause().getMessage())))
                .isEqualTo("java.lang.Exception: card declined");
        assertThat(ownMessageOf(error -> new Exception(error.getMessage()))).doesNotContain("4242");
        assertThat(ownMessageOf(error -> error)).isEmpty();
    }

    /** Returns the field {@code own_message} after the work has replaced an exception of Spring's. */
    private static String ownMessageOf(UnaryOperator<Exception> replace) throws Exception {
        try (RegisteredPool pool = Synod.register(Databases.pool(POSTGRES_URL), "postgresql")) {
            JsonNode error = reportedError(() -> {
                try {
                    var jdbc = new JdbcTemplate(new SingleConnectionDataSource(pool.enlist(), true));
                    return jdbc.queryForList("SELECT 'card 4242'::int");
                } catch (RuntimeException cause) {
                    throw replace.apply(cause);
                }
            });
            assertThat(error.path("code").asText()).isEqualTo("22P02");
            return error.path("own_message").asText("");
        }
    }

    @Test
    void requestWithoutATransactionGetsOnlyAReference() {
        try (Synod synod = Synod.builder().build()) {
            SynodException error = synod.join("POST", "/orders", JoinMode.OPTIONAL, header -> null)
                    .end(500, new RetryableException("a conflict at db.internal", null))
                    .orElseThrow();
            assertThat(error)
                    .isInstanceOf(RetryableException.class)
                    .hasMessageMatching("the request failed; reference [0-9a-f]{16}")
                    .hasNoCause();
            assertThat(error.status()).isEqualTo(503);
        }
    }

    private static Work<?, Exception> throwing(Exception error) {
        return () -> {
            throw error;
        };
    }

    private static JsonNode reportedError(Work<?, Exception> work) throws Exception {
        try (AgentProxy proxy = new AgentProxy(agent.socket());
                Synod synod = Synod.builder().agent(proxy.address()).build()) {
            assertThatThrownBy(() -> synod.transaction(work)).isNotNull();
            return proxy.requests("end").get(0).path("error");
        }
    }
}
