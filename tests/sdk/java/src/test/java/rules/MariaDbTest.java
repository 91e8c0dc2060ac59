package rules;

import example.synod.junit.SynodExtension;
import javax.sql.DataSource;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;

@Import(MariaDbTest.Pool.class)
class MariaDbTest extends SpringRules {
    static final String URL = Databases.create("MYSQL", "rules");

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
        return "SELECT @@tx_isolation";
    }

    @Override
    String isEnlistedSql() {
        return "SELECT @@innodb_lock_wait_timeout <> @@global.innodb_lock_wait_timeout";
    }
}
