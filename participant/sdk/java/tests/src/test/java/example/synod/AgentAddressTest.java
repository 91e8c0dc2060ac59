package example.synod;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.File;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

/** Addresses and variables are read as in every other SDK. */
class AgentAddressTest {
    record Cases(Map<String, List<String>> accepted, Map<String, String> rejected) {}

    private final Cases shared = new ObjectMapper().readValue(new File("addresses.json"), Cases.class);

    AgentAddressTest() throws IOException {}

    @Test
    void sharedAddressesAreAccepted() {
        shared.accepted.forEach((list, expected) -> assertThat(AgentAddress.parseAll(list, "SYNOD_AGENT"))
                .map(AgentAddressTest::describe)
                .isEqualTo(expected));
    }

    @Test
    void sharedMistakesAreNamedWithoutTheToken() {
        shared.rejected.forEach((list, problem) -> assertThatThrownBy(() -> AgentAddress.parseAll(list, "SYNOD_AGENT"))
                .hasMessageContaining("SYNOD_AGENT " + problem)
                .hasMessageNotContaining("secret"));
    }

    @Test
    void firstVariableOfAnEnvFileFromWindowsIsRead() {
        var environment = Map.of("SYNOD_AGENT", "", "\ufeffSYNOD_AGENT", "tls://agent:7404\r");
        assertThat(Variables.get(environment, "SYNOD_AGENT")).isEqualTo("tls://agent:7404");
    }

    private static String describe(AgentAddress address) {
        String port = address.port() == 0 ? "" : " " + address.port();
        String token = address.token() == null ? "" : " " + address.token();
        return address.scheme() + " " + address.target() + port + token;
    }
}
