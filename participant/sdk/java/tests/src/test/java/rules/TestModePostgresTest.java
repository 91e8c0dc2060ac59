package rules;

import static org.assertj.core.api.Assertions.assertThat;

import jakarta.persistence.EntityManager;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.test.context.TestPropertySource;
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
}
