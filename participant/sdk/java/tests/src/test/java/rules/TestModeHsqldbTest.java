package rules;

import static org.assertj.core.api.Assertions.assertThatThrownBy;

import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.embedded.EmbeddedDatabaseBuilder;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;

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

    @Test
    void scopeInsideANewTransactionOfAManagerThatIsNotABeanIsRejected() {
        var own = new TransactionTemplate(new DataSourceTransactionManager(jdbc.getDataSource()));
        own.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
        own.executeWithoutResult(status -> assertThatThrownBy(() -> service.global(() -> {}))
                .hasMessageContaining("cannot begin inside a local one"));
    }
}
