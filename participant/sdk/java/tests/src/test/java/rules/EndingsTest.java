package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.UsageException;
import java.io.File;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Named;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

/** The endings that all languages share. {@code participant/sdk/vectors/README.md} describes them. */
class EndingsTest {
    @RegisterExtension
    static TestAgent agent = new TestAgent(Databases.postgres("endings"));

    final AgentProxy proxy = new AgentProxy(agent.socket());
    final Synod synod = Synod.builder().agent(proxy.address()).build();

    EndingsTest() throws IOException {}

    @AfterEach
    void close() throws IOException {
        synod.close();
        proxy.close();
    }

    static Stream<Named<JsonNode>> initiators() throws IOException {
        return read("initiators");
    }

    static Stream<Named<JsonNode>> routes() throws IOException {
        return read("routes");
    }

    @ParameterizedTest
    @MethodSource("initiators")
    void initiatorEnds(JsonNode ending) {
        String work = ending.get("work").asText();
        Throwable failure = switch (work) {
            case "transient" -> new RetryableException("a conflict", null);
            case "permanent" -> new UsageException("a misuse");
            case "in_doubt" -> catchThrowable(() -> synod.resolve("no gtid"));
            default -> new IOException("no stock");
        };
        replyAs(ending);
        Throwable thrown =
                catchThrowable(() -> synod.transaction(TransactionOptions.DEFAULTS.withMaxAttempts(2), () -> {
                    throw failure;
                }));
        JsonNode sent = proxy.requests("end").getFirst().get("error");
        Map.of("transient", "retryable", "permanent", "misuse", "in_doubt", "in_doubt")
                .forEach((kind, flag) ->
                        assertThat(sent.path(flag).asBoolean()).as(flag).isEqualTo(kind.equals(work)));
        boolean isRetried = ending.get("error").asText().equals("retry");
        assertThat(proxy.requests("begin")).hasSize(isRetried ? 2 : 1);
        assertThat(thrown.getMessage().equals("from the agent")).isEqualTo(isRetried || ending.has("reason"));
    }

    @ParameterizedTest
    @MethodSource("routes")
    void routeEnds(JsonNode ending) {
        replyAs(ending);
        int status = ending.get("status").asInt();
        IncomingCall call = synod.join("POST", "/", JoinMode.OPTIONAL, header -> null);
        if (status == 200 && !ending.get("work").asText().equals("succeeded"))
            Transaction.current().orElseThrow().setRollbackOnly();
        assertThat(call.end(status, null).isEmpty())
                .isEqualTo(ending.get("response").asText().equals("own"));
    }

    /** Makes each reply to {@code end} that of the case. */
    private void replyAs(JsonNode ending) {
        if (ending.get("error").isNull()) return;
        String error = ending.get("error").asText();
        String reason = ending.path("reason").asText(null);
        boolean ranStep = ending.get("findings").has("step");
        int status = "deadline".equals(reason) ? 504 : error.equals("retry") && !ranStep ? 503 : 500;
        proxy.onReplyTo(
                "end",
                reply -> List.of(AgentProxy.asError(reply, error)
                        .put("reason", reason)
                        .put("status", status)
                        .put("message", "from the agent")
                        .put("ran_step", ranStep)));
    }

    private static Stream<Named<JsonNode>> read(String list) throws IOException {
        JsonNode endings =
                new ObjectMapper().readTree(new File("vectors/endings.json")).get(list);
        return endings.valueStream().map(ending -> Named.of(ending.get("name").asText(), ending));
    }
}
