package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatNoException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import com.alibaba.druid.pool.DruidDataSource;
import com.zaxxer.hikari.HikariDataSource;
import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.spring.SynodTransactional;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import javax.sql.DataSource;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.provider.jdbctemplate.JdbcTemplateLockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import net.ttddyy.dsproxy.support.ProxyDataSourceBuilder;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.postgresql.jdbc.PgConnection;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.boot.context.properties.ConfigurationProperties;
import org.springframework.boot.jdbc.DataSourceBuilder;
import org.springframework.boot.jdbc.metadata.DataSourcePoolMetadataProvider;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.cloud.autoconfigure.ConfigurationPropertiesRebinderAutoConfiguration;
import org.springframework.cloud.autoconfigure.RefreshAutoConfiguration;
import org.springframework.cloud.context.config.annotation.RefreshScope;
import org.springframework.cloud.context.environment.EnvironmentChangeEvent;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.core.env.MapPropertySource;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionTemplate;

/** Other libraries recognize, rebind, copy or suspend a registered pool as they would its original. */
class RegistrationTest {
    static final String URL = Databases.postgres("registration");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    static ApplicationContextRunner application(String libraries) {
        return Boot.with(libraries).withPropertyValues(Databases.properties("spring.datasource", URL));
    }

    static ApplicationContextRunner refreshable() {
        // The filter of the libraries would also leave these out.
        return application("")
                .withUserConfiguration(
                        RefreshAutoConfiguration.class, ConfigurationPropertiesRebinderAutoConfiguration.class)
                .withPropertyValues("greeting=old");
    }

    /** Does what {@code /actuator/refresh} does once it has reloaded the properties. */
    static void refresh(ConfigurableApplicationContext context) {
        var changes = new MapPropertySource("changes", Map.of("greeting", "new"));
        context.getEnvironment().getPropertySources().addFirst(changes);
        context.publishEvent(new EnvironmentChangeEvent(context, Set.of("greeting")));
        context.getBean(org.springframework.cloud.context.scope.refresh.RefreshScope.class)
                .refreshAll();
    }

    static void assertEnlists(ConfigurableApplicationContext context, DataSource source) {
        var jdbc = new JdbcTemplate(source);
        assertThat(jdbc.queryForObject("SHOW application_name", String.class)).doesNotStartWith("synod:");
        assertThat(context.getBean(Synod.class)
                        .transaction(() -> jdbc.queryForObject("SHOW application_name", String.class))
                        .value())
                .startsWith("synod:");
    }

    record PoolUser(HikariDataSource pool) {}

    @Test
    void hikariDataSourceCanBeInjectedAndIsGuarded() {
        application("")
                .withPropertyValues("spring.datasource.hikari.maximum-pool-size=3")
                .withBean(PoolUser.class)
                .run(context -> {
                    HikariDataSource pool = context.getBean(PoolUser.class).pool();
                    assertEnlists(context, pool);
                    assertEnlists(context, pool.unwrap(DataSource.class));
                    assertEnlists(context, pool.unwrap(HikariDataSource.class));
                    assertThat(pool.getMaximumPoolSize()).isEqualTo(3);
                    assertThat(pool.getHikariPoolMXBean().getActiveConnections())
                            .isZero();
                    context.close();
                    assertThat(pool.isClosed()).isTrue();
                });
    }

    @Test
    void injectedPoolEvictsAConnection() {
        application("").run(context -> {
            HikariDataSource pool = context.getBean(HikariDataSource.class);
            try (Connection borrowed = pool.getConnection()) {
                PgConnection physical = borrowed.unwrap(PgConnection.class);
                pool.evictConnection(borrowed);
                await().until(physical::isClosed);
            }
        });
    }

    @Test
    void metricsCountTheActiveConnections() {
        application("").run(context -> {
            DataSource pool = context.getBean(DataSource.class);
            var provider =
                    context.getBean("hikariPoolDataSourceMetadataProvider", DataSourcePoolMetadataProvider.class);
            try (Connection borrowed = pool.getConnection()) {
                assertThat(List.of(pool, new DelegatingDataSource(pool)))
                        .map(source ->
                                provider.getDataSourcePoolMetadata(source).getActive())
                        .containsExactly(1, 1);
            }
        });
    }

    static class CopiedPool {
        @Bean
        DataSource dataSource() {
            return Databases.pool(URL);
        }

        @Bean
        DataSource copy(DataSource dataSource) {
            // Without the type, the copy has the proxy's class, which Spring Boot 3 cannot use as a bean.
            return DataSourceBuilder.derivedFrom(dataSource)
                    .type(HikariDataSource.class)
                    .build();
        }
    }

    @Test
    void copyOfAPoolIsRegisteredToo() {
        application("")
                .withUserConfiguration(CopiedPool.class)
                .run(context -> assertEnlists(context, context.getBean("copy", DataSource.class)));
    }

    static class SqlLogger implements BeanPostProcessor {
        final List<String> statements = new ArrayList<>();

        @Override
        public Object postProcessAfterInitialization(Object bean, String name) {
            if (!(bean instanceof DataSource pool)) return bean;
            return ProxyDataSourceBuilder.create(pool)
                    .afterQuery((execution, queries) -> queries.forEach(query -> statements.add(query.getQuery())))
                    .build();
        }
    }

    @Test
    void sqlLoggerNeedsNoSettingAndSeesOnlyTheApplicationsStatements() {
        application("").withBean(SqlLogger.class).run(context -> {
            assertEnlists(context, context.getBean(DataSource.class));
            assertThat(context.getBean(SqlLogger.class).statements)
                    .containsExactly("SHOW application_name", "SHOW application_name");
        });
    }

    static class Greeting {
        @Value("${greeting}")
        private String text;

        public String text() {
            return text;
        }
    }

    static class Greetings {
        @Bean
        @RefreshScope
        Greeting greeting() {
            return new Greeting();
        }
    }

    static class RebindableDruid {
        @Bean
        @ConfigurationProperties("pool")
        DruidDataSource dataSource() {
            return Databases.druid(URL);
        }
    }

    @ParameterizedTest
    @ValueSource(classes = {Greetings.class, RebindableDruid.class})
    void refreshUpdatesBeansAndKeepsThePool(Class<?> configuration) {
        refreshable().withUserConfiguration(Greetings.class, configuration).run(context -> {
            DataSource pool = context.getBean(DataSource.class);
            assertEnlists(context, pool);
            assertThat(context.getBean(Greeting.class).text()).isEqualTo("old");
            refresh(context);
            assertThat(context.getBean(Greeting.class).text()).isEqualTo("new");
            assertEnlists(context, pool);
        });
    }

    static class RefreshedPool {
        final List<HikariDataSource> created = new ArrayList<>();

        @Bean
        @RefreshScope
        DataSource dataSource() {
            created.add(Databases.pool(URL));
            return created.get(created.size() - 1);
        }
    }

    @Test
    void poolInTheRefreshScopeStaysRegistered() {
        refreshable().withUserConfiguration(RefreshedPool.class).run(context -> {
            DataSource pool = context.getBean(DataSource.class);
            assertEnlists(context, pool);
            // A consumer keeps this.
            DataSource registered = pool.unwrap(RegisteredPool.class);
            refresh(context);
            assertEnlists(context, registered);
            assertEnlists(context, pool);
            assertThat(context.getBean(RefreshedPool.class).created)
                    .map(HikariDataSource::isClosed)
                    .containsExactly(true, false);
        });
    }

    @Test
    void flywayCopiesThePoolForItsOwnLogin(@TempDir Path migrations) throws IOException {
        Files.writeString(migrations.resolve("V1__create.sql"), "CREATE TABLE migrated (id INT)");
        try (HikariDataSource login = Databases.pool(URL)) {
            application("flyway")
                    .withPropertyValues(
                            "spring.flyway.locations=filesystem:" + migrations,
                            "spring.flyway.default-schema=migrations",
                            "spring.flyway.user=" + login.getUsername(),
                            "spring.flyway.password=" + login.getPassword())
                    .run(context -> context.getBean(JdbcTemplate.class).execute("SELECT * FROM migrations.migrated"));
        }
    }

    @EnableSchedulerLock(defaultLockAtMostFor = "1m")
    static class Locks {
        @Bean
        LockProvider lockProvider(JdbcTemplate jdbc) {
            jdbc.execute("""
                    DROP TABLE IF EXISTS shedlock, log;
                    CREATE TABLE shedlock (name TEXT PRIMARY KEY, lock_until TIMESTAMP, locked_at TIMESTAMP, locked_by TEXT);
                    CREATE TABLE log (name TEXT)""");
            return new JdbcTemplateLockProvider(jdbc);
        }
    }

    static class Jobs {
        @SchedulerLock(name = "job")
        @SynodTransactional
        @Transactional
        public void withLocal(Executable work) throws Throwable {
            work.execute();
        }

        @SchedulerLock(name = "job")
        @SynodTransactional
        public void withoutLocal(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional
        @Transactional
        public void unlocked(Executable work) throws Throwable {
            work.execute();
        }
    }

    static List<String> log(JdbcTemplate jdbc) {
        return jdbc.queryForList("SELECT name FROM log ORDER BY name", String.class);
    }

    @Test
    void schedulerLockEnclosesTheGlobalTransaction() {
        application("").withUserConfiguration(Locks.class, Jobs.class).run(context -> {
            Jobs jobs = context.getBean(Jobs.class);
            JdbcTemplate jdbc = context.getBean(JdbcTemplate.class);
            jobs.withLocal(() -> jdbc.update("INSERT INTO log VALUES ('first')"));
            assertThatThrownBy(() -> jobs.withLocal(() -> {
                        jdbc.update("INSERT INTO log VALUES ('aborted')");
                        throw new IOException();
                    }))
                    .isInstanceOf(IOException.class);
            jobs.withoutLocal(() -> {
                jdbc.update("INSERT INTO log VALUES ('second')");
                // The lock is still held after the commit, so another thread skips the job.
                Runnable rival = () -> assertThatNoException()
                        .isThrownBy(() -> jobs.withLocal(() -> jdbc.update("INSERT INTO log VALUES ('skipped')")));
                Transaction.current()
                        .orElseThrow()
                        .afterCommit(() -> CompletableFuture.runAsync(rival).join());
            });
            assertThat(log(jdbc)).containsExactly("first", "second");
        });
    }

    @Test
    void managerThatIsNotABeanCanSuspendTheTransaction() {
        application("").withUserConfiguration(Locks.class, Jobs.class).run(context -> {
            Jobs jobs = context.getBean(Jobs.class);
            JdbcTemplate jdbc = context.getBean(JdbcTemplate.class);
            var own = new TransactionTemplate(new DataSourceTransactionManager(jdbc.getDataSource()));
            assertThatThrownBy(() -> jobs.unlocked(() -> {
                        for (int propagation : List.of(
                                TransactionDefinition.PROPAGATION_REQUIRES_NEW,
                                TransactionDefinition.PROPAGATION_NOT_SUPPORTED,
                                TransactionDefinition.PROPAGATION_REQUIRED)) {
                            own.setPropagationBehavior(propagation);
                            own.execute(status -> jdbc.update("INSERT INTO log VALUES (?)", "own " + propagation));
                            jdbc.update("INSERT INTO log VALUES ('aborted')");
                            try (Connection later = jdbc.getDataSource().getConnection()) {
                                later.createStatement().execute("INSERT INTO log VALUES ('aborted')");
                            }
                        }
                        throw new IOException();
                    }))
                    .isInstanceOf(IOException.class);
            assertThat(log(jdbc)).containsExactly("own 3", "own 4");

            // Without a local transaction to suspend, REQUIRES_NEW looks like REQUIRED, which must not commit alone.
            own.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
            assertThatThrownBy(() -> jobs.withoutLocal(() -> own.execute(status -> jdbc.update("DELETE FROM log"))))
                    .hasMessageContaining("Synod.outside");
            assertThat(log(jdbc)).hasSize(2);
        });
    }

    /** Runs work in a transaction of a manager that is not a bean. */
    static void withOwnManager(DataSource source, int propagation, Executable work) {
        var template = new TransactionTemplate(new DataSourceTransactionManager(source));
        template.setPropagationBehavior(propagation);
        template.executeWithoutResult(status -> assertThatNoException().isThrownBy(work::execute));
    }

    @Test
    void suspensionByAManagerThatIsNotABeanAppliesBeforeItsFirstStatement() {
        application("").withUserConfiguration(Locks.class, Jobs.class).run(context -> {
            Jobs jobs = context.getBean(Jobs.class);
            JdbcTemplate jdbc = context.getBean(JdbcTemplate.class);
            List<Optional<String>> gtids = new ArrayList<>();
            Runnable record = () -> gtids.add(Transaction.current().map(Transaction::gtid));
            assertThatThrownBy(() -> jobs.unlocked(() -> {
                        record.run();
                        withOwnManager(jdbc.getDataSource(), TransactionDefinition.PROPAGATION_NOT_SUPPORTED, () -> {
                            jobs.unlocked(() -> {
                                jdbc.update("INSERT INTO log VALUES ('inner')");
                                record.run();
                            });
                            jdbc.update("INSERT INTO log VALUES ('alone')");
                        });
                        record.run();
                        throw new IOException();
                    }))
                    .isInstanceOf(IOException.class);
            assertThat(gtids.get(1)).isPresent().isNotEqualTo(gtids.get(0));
            assertThat(gtids.get(2)).isEqualTo(gtids.get(0));
            assertThat(log(jdbc)).containsExactly("alone", "inner");
        });
    }

    @Test
    void suspensionEndsInsideATransactionOnAnotherDataSource() {
        application("").withUserConfiguration(Locks.class, Jobs.class).run(context -> {
            DataSource pool = context.getBean(DataSource.class);
            DataSource other = new DriverManagerDataSource("jdbc:h2:mem:");
            Executable work = () -> {
                withOwnManager(pool, TransactionDefinition.PROPAGATION_REQUIRES_NEW, () -> {});
                try (Connection later = pool.getConnection()) {
                    later.createStatement().execute("INSERT INTO log VALUES ('aborted')");
                }
            };
            assertThatThrownBy(() -> context.getBean(Jobs.class).unlocked(() -> {
                        withOwnManager(other, TransactionDefinition.PROPAGATION_REQUIRED, work);
                        throw new IOException();
                    }))
                    .isInstanceOf(IOException.class);
            assertThat(log(context.getBean(JdbcTemplate.class))).isEmpty();
        });
    }
}
