package rules;

import javax.sql.DataSource;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;

@Import(MariaDbTest.Pool.class)
@NeedsMySql
class MariaDbTest extends SpringRules {
    static final String URL = Databases.mysql("rules");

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
        return "SELECT /*M! @@tx_isolation */ /*!80000 @@transaction_isolation */";
    }

    @Override
    String isEnlistedSql() {
        return "SELECT @@innodb_lock_wait_timeout <> @@global.innodb_lock_wait_timeout";
    }
}
