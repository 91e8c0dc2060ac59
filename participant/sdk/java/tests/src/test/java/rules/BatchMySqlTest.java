package rules;

import org.junit.jupiter.api.extension.RegisterExtension;

@NeedsMySql
class BatchMySqlTest extends BatchRules {
    static final String URL = Databases.mysql("batches");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    BatchMySqlTest() {
        super(agent, URL);
    }
}
