package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import jakarta.persistence.EntityManager;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.test.context.TestPropertySource;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import rules.SpringRules.Account;

/** Each scope is a local transaction of JPA. */
@Import(TestModePostgresTest.Pool.class)
@TestPropertySource(properties = "libraries=jpa")
class TestModePostgresTest extends TestModeCases {
    static final String URL = Databases.postgres("test_mode");

    @Autowired
    EntityManager entities;

    static class Pool {
        @Bean
        DataSource dataSource() {
            return Databases.pool("postgresql", URL, 4);
        }
    }

    @Test
    void abortedEntityLooksUnsaved() {
        Account account = new Account();
        abort(() -> {
            entities.persist(account);
            entities.flush();
        });
        assertThat(account.id).isNull();
    }

    @Test
    void localTransactionThatCannotWritePublishesNothing(@Autowired PlatformTransactionManager manager) {
        var separate = new TransactionTemplate(manager);
        separate.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
        separate.executeWithoutResult(status -> {
            publish("before an ignored error");
            assertThatThrownBy(() -> jdbc.execute("SELECT 1 / 0"));
        });
        assertThat(mode.published()).isEmpty();

        separate.setReadOnly(true);
        assertThatThrownBy(() -> separate.executeWithoutResult(status -> publish("read-only")))
                .hasMessageContaining("25006");
    }
}
