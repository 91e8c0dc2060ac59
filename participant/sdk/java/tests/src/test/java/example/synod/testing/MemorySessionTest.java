package example.synod.testing;

import static org.assertj.core.api.Assertions.assertThat;

import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.File;
import java.io.IOException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import org.junit.jupiter.api.Named;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;

/** The scopes that all languages share. {@code participant/sdk/vectors/README.md} describes them. */
class MemorySessionTest {
    record Exchange(Map<String, Object> send, Map<String, Object> receive, boolean callee) {}

    static Stream<Named<List<Exchange>>> scopes() throws IOException {
        ObjectMapper json = new ObjectMapper();
        Map<String, List<Exchange>> scopes = json.convertValue(
                json.readTree(new File("vectors/sessions.json")).get("scopes"), new TypeReference<>() {});
        return scopes.entrySet().stream().map(scope -> Named.of(scope.getKey(), scope.getValue()));
    }

    @ParameterizedTest
    @MethodSource("scopes")
    void repliesAsTheAgentDoes(List<Exchange> exchanges) {
        Memory memory = new Memory();
        Map<Boolean, MemorySession> sessions =
                Map.of(false, new MemorySession(memory), true, new MemorySession(memory));
        Map<String, Object> latest = new HashMap<>();
        for (Exchange exchange : exchanges) {
            Map<String, Object> request = exchange.send();
            request.replaceAll((field, value) ->
                    value instanceof String text && text.startsWith("$") ? latest.get(text.substring(1)) : value);
            request.replace("op", "join", "begin");
            Map<String, Object> reply = sessions.get(exchange.callee()).exchange(request);
            exchange.receive().forEach((field, expected) -> {
                var actual = assertThat(reply.get(field)).as("%s got %s", request, reply);
                if ("*".equals(expected)) actual.isNotNull();
                else actual.isEqualTo(expected);
            });
            latest.putAll(reply);
        }
    }
}
