package rules;

import java.io.IOException;
import org.junit.jupiter.api.extension.RegisterExtension;

@NeedsMySql
class CallMySqlTest extends CallRules {
    static final String URL = Databases.mysql("calls");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    CallMySqlTest() throws IOException {
        super(agent, URL);
    }
}
