package rules;

import javax.sql.DataSource;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.datasource.embedded.EmbeddedDatabaseBuilder;

/** Each scope is a savepoint in the test's transaction, on Spring's embedded database. */
@Import(TestModeHsqldbTest.Database.class)
class TestModeHsqldbTest extends TestModeCases {
    static class Database {
        @Bean
        DataSource dataSource() {
            return new EmbeddedDatabaseBuilder().generateUniqueName(true).build();
        }
    }

    @Override
    boolean keepsTestTransaction() {
        return true;
    }
}
