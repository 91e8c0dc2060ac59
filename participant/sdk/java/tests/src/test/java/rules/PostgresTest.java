package rules;

import javax.sql.DataSource;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;

@Import(PostgresTest.Pool.class)
class PostgresTest extends SpringRules {
    static final String URL = Databases.postgres("rules");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    static class Pool {
        @Bean
        DataSource dataSource() {
            return Databases.pool(URL);
        }
    }

    @Override
    String isolationSql() {
        return "SHOW transaction_isolation";
    }

    @Override
    String isEnlistedSql() {
        return "SELECT current_setting('application_name') LIKE 'synod:%'";
    }
}
