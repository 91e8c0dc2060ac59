package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import example.synod.Synod;
import jakarta.annotation.Resource;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionExecution;
import org.springframework.transaction.TransactionExecutionListener;
import org.springframework.transaction.TransactionTimedOutException;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.support.TransactionTemplate;

/** A transaction manager keeps its class, and works the same whichever type it is injected as. */
class ManagerClassTest {
    static final String URL = Databases.postgres("manager_classes");
    static final String INSERT = "INSERT INTO numbers VALUES (?)";

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @ParameterizedTest
    @CsvSource({
        "'', org.springframework.jdbc.datasource.DataSourceTransactionManager",
        "'', org.springframework.jdbc.support.JdbcTransactionManager",
        "jpa, org.springframework.orm.jpa.JpaTransactionManager"
    })
    void managerThatIsFoundByItsClassTakesPartInScopes(String libraries, Class<PlatformTransactionManager> type) {
        Boot.with(libraries)
                .withPropertyValues("spring.jpa.properties.hibernate.cache.use_second_level_cache=false")
                .withBean(DataSource.class, () -> Databases.pool(URL))
                .run(started -> {
                    JdbcTemplate db = started.getBean(JdbcTemplate.class);
                    db.execute("DROP TABLE IF EXISTS numbers; CREATE TABLE numbers (n INT)");
                    Synod synod = started.getBean(Synod.class);
                    var local = new TransactionTemplate(started.getBean(type));
                    var alone = new TransactionTemplate(started.getBean(type));
                    alone.setPropagationBehavior(TransactionDefinition.PROPAGATION_NOT_SUPPORTED);

                    synod.transaction(() -> local.execute(status -> db.update(INSERT, 1)));
                    assertThatThrownBy(() -> synod.transaction(() -> {
                                local.execute(status -> db.update(INSERT, 2));
                                alone.execute(status -> db.update(INSERT, 3));
                                throw new IllegalStateException("declined");
                            }))
                            .hasMessage("declined");
                    assertThat(db.queryForList("SELECT n FROM numbers", Integer.class))
                            .containsOnly(1, 3);
                });
    }

    @Configuration
    static class OwnManager {
        @Bean
        DataSource dataSource() {
            return Databases.pool(URL);
        }

        @Bean
        DataSourceTransactionManager transactionManager() {
            return new DataSourceTransactionManager(dataSource());
        }

        @Bean
        TransactionTemplate transactionTemplate() {
            return new TransactionTemplate(transactionManager());
        }
    }

    static class NamedUser {
        @Resource
        DataSourceTransactionManager transactionManager;
    }

    @Test
    void managerBehavesAsWithoutSynod() {
        Boot.with("")
                .withUserConfiguration(OwnManager.class)
                .withBean(NamedUser.class)
                .run(started -> {
                    DataSourceTransactionManager manager = started.getBean(NamedUser.class).transactionManager;
                    TransactionTemplate local = started.getBean(TransactionTemplate.class);
                    assertThat(local.getTransactionManager()).isSameAs(manager).isEqualTo(manager);
                    List<String> commits = new ArrayList<>();
                    manager.addListener(new TransactionExecutionListener() {
                        @Override
                        public void beforeCommit(TransactionExecution transaction) {
                            commits.add(transaction.getTransactionName());
                        }
                    });

                    local.setName("order");
                    local.executeWithoutResult(outer -> {
                        assertThat(outer.isNewTransaction()).isTrue();
                        local.executeWithoutResult(
                                inner -> assertThat(inner.isNewTransaction()).isFalse());
                        outer.rollbackToSavepoint(outer.createSavepoint());
                    });
                    local.executeWithoutResult(TransactionExecution::setRollbackOnly);
                    assertThatThrownBy(() -> local.executeWithoutResult(
                                    outer -> local.executeWithoutResult(TransactionExecution::setRollbackOnly)))
                            .isInstanceOf(UnexpectedRollbackException.class);
                    assertThat(commits).containsExactly("order");

                    manager.setDefaultTimeout(0);
                    JdbcTemplate db = started.getBean(JdbcTemplate.class);
                    assertThatThrownBy(() -> local.executeWithoutResult(status -> db.execute("SELECT 1")))
                            .isInstanceOf(TransactionTimedOutException.class);
                });
    }
}
