package rules;

import org.junit.jupiter.api.extension.RegisterExtension;

class BatchPostgresTest extends BatchRules {
    static final String URL = Databases.postgres("batches");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    BatchPostgresTest() {
        super(agent, URL);
    }
}
