package rules;

import example.synod.junit.SynodExtension;
import javax.sql.DataSource;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;

@Import(PostgresTest.Pool.class)
class PostgresTest extends SpringRules {
    static final String URL = Databases.create("POSTGRES", "rules");

    @RegisterExtension
    static SynodExtension synod = new SynodExtension(URL);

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
