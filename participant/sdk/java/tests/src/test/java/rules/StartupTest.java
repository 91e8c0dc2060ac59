package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.awaitility.Awaitility.await;
import static rules.Callees.joinAndCommit;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.Committed;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.spring.SynodAutoConfiguration;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodTransactional;
import jakarta.persistence.EntityManagerFactory;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Flow;
import java.util.function.IntSupplier;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.apache.ibatis.annotations.CacheNamespace;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.SqlSessionFactory;
import org.apache.ibatis.session.defaults.DefaultSqlSessionFactory;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.event.spi.EventType;
import org.hibernate.event.spi.PostInsertEvent;
import org.hibernate.event.spi.PostInsertEventListener;
import org.hibernate.persister.entity.EntityPersister;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.boot.autoconfigure.AutoConfigurationPackage;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.boot.test.context.runner.ReactiveWebApplicationContextRunner;
import org.springframework.context.annotation.Bean;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.core.simple.SimpleJdbcInsert;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

/** What needs an application context of its own. */
class StartupTest {
    static final String POSTGRES = Databases.postgres("startup");
    static final String CALLEE = Databases.postgres("callee");
    static final String LATE = Databases.postgres("late");
    static final String MYSQL = Databases.mysql("startup");

    @RegisterExtension
    static TestAgent agent = new TestAgent()
            .with("postgres", POSTGRES)
            .with("mysql", MYSQL)
            .with("callee", CALLEE)
            .with("late", LATE);

    static ApplicationContextRunner on(String url, Class<?>... configurations) {
        return new ApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(SynodAutoConfiguration.class, Boot.TRANSACTIONS))
                .withConfiguration(AutoConfigurations.of(configurations))
                .withBean("dataSource", DataSource.class, () -> Databases.pool(url))
                .withPropertyValues("synod.databases.dataSource=" + url.split(":")[0]);
    }

    static void assertRejected(ApplicationContextRunner runner, String name) {
        runner.run(context -> assertThat(context)
                .getFailure()
                .hasStackTraceContaining("Synod")
                .hasStackTraceContaining(name));
    }

    @Test
    void flywayMigratesPostgresAfterTheAgent(@TempDir Path migrations) throws IOException {
        migrate(migrations, POSTGRES, POSTGRES);
    }

    @Test
    @NeedsMySql
    void flywayMigratesMySqlBeforeAndAfterTheAgent(@TempDir Path migrations) throws IOException {
        migrate(migrations, MYSQL, MYSQL, Databases.mysql("without_agent"));
    }

    private static void migrate(Path migrations, String... urls) throws IOException {
        Files.writeString(migrations.resolve("V1__create.sql"), "CREATE TABLE migrated (id INT)");
        for (String url : urls) {
            on(url, Boot.FLYWAY)
                    .withPropertyValues("spring.flyway.locations=filesystem:" + migrations)
                    .run(context ->
                            new JdbcTemplate(context.getBean(DataSource.class)).execute("SELECT * FROM migrated"));
        }
    }

    @Test
    void sentinelsBuilderForFeignIsRejected() {
        assertRejected(on(POSTGRES).withPropertyValues("feign.sentinel.enabled=true"), "feign.sentinel.enabled");
    }

    static class Reactive {
        @SynodTransactional
        Flow.Publisher<String> order() {
            return null;
        }
    }

    @AutoConfigurationPackage
    static class Callee {
        @SynodJoin
        void reserve() {}
    }

    @CacheNamespace
    interface CachedMapper {}

    @Test
    void unsafeCombinationsAreRejectedByName() {
        assertRejected(on(POSTGRES).withBean(Reactive.class), "reactive methods");
        assertRejected(
                on(POSTGRES, Boot.JPA)
                        .withUserConfiguration(Callee.class)
                        .withPropertyValues(
                                "spring.jpa.properties.hibernate.cache.region.factory_class=jcache",
                                "spring.jpa.properties.hibernate.javax.cache.missing_cache_strategy=create"),
                "second-level or query cache");
        Configuration mybatis = new Configuration();
        mybatis.addMapper(CachedMapper.class);
        assertRejected(
                on(POSTGRES).withBean(SqlSessionFactory.class, () -> new DefaultSqlSessionFactory(mybatis)),
                "cache of MyBatis");
        var routing = new AbstractRoutingDataSource() {
            @Override
            protected Object determineCurrentLookupKey() {
                return 1;
            }
        };
        routing.setTargetDataSources(Map.of(1, Databases.pool(POSTGRES)));
        assertRejected(
                on(POSTGRES)
                        .withBean("shards", DataSource.class, () -> routing, bean -> bean.setAutowireCandidate(false)),
                "'shards'");
        new ReactiveWebApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(SynodAutoConfiguration.class))
                .run(context -> assertThat(context).getFailure().hasStackTraceContaining("WebFlux"));
    }

    static class JoiningService {
        @SynodJoin
        void reserve() {}
    }

    @RestController
    static class LeavingRoute {
        @SynodJoin
        @PostMapping("/")
        @Transactional(propagation = Propagation.REQUIRES_NEW)
        void reserve() {}
    }

    static class EarlyReturn {
        @SynodTransactional
        CompletableFuture<Void> order() {
            return new CompletableFuture<>();
        }
    }

    static class InitiatingListener {
        @SynodListener("topic")
        @SynodTransactional
        void consume(String message) {}
    }

    static class TransactionalBatchListener {
        @SynodListener(value = "topic", batch = true, transactional = true)
        void consume(List<String> messages) {}
    }

    static class BatchListenerWithoutAList {
        @SynodListener(value = "topic", batch = true)
        void consume(String message) {}
    }

    @Test
    void misplacedAnnotationsAreRejected() {
        ApplicationContextRunner runner = on(POSTGRES, Boot.JDBC_TRANSACTIONS);
        assertRejected(runner.withBean(JoiningService.class), "move it to the controller's method");
        assertRejected(runner.withBean(LeavingRoute.class), "would leave the transaction");
        assertRejected(runner.withBean(EarlyReturn.class), "the asynchronous method");
        assertRejected(runner.withBean(InitiatingListener.class), "on the listener");
        assertRejected(runner.withBean(TransactionalBatchListener.class), "remove batch or transactional");
        assertRejected(runner.withBean(BatchListenerWithoutAList.class), "make its parameter a List");
    }

    @Test
    void poolThatIsNotABeanIsRejected() {
        assertRejected(
                on(POSTGRES).withBean("reports", JdbcTemplate.class, () -> new JdbcTemplate(Databases.pool(POSTGRES))),
                "'reports'");
    }

    static class Shards {
        @Bean(defaultCandidate = false)
        DataSource shards(DataSource dataSource) {
            var router = new AbstractRoutingDataSource() {
                @Override
                protected Object determineCurrentLookupKey() {
                    return 1;
                }
            };
            router.setTargetDataSources(Map.of(1, dataSource));
            return router;
        }
    }

    @Test
    void springsRouterEnlistsThePoolsBehindIt() {
        on(LATE).withPropertyValues("synod.databases.dataSource=late")
                .withUserConfiguration(Shards.class)
                .run(context -> {
                    var jdbc = new JdbcTemplate(context.getBean("shards", AbstractRoutingDataSource.class));
                    Committed<String> name = context.getBean(Synod.class)
                            .transaction(() -> jdbc.queryForObject("SHOW application_name", String.class));
                    assertThat(name.value()).startsWith("synod:");
                });
    }

    /** Selects a tenant when it lends a connection, and resets that when the connection is closed. */
    static class TenantDataSource extends DelegatingDataSource {
        @Override
        public Connection getConnection() throws SQLException {
            Connection connection = super.getConnection();
            connection.createStatement().execute("SET app.tenant = 'acme'");
            MethodInterceptor resetOnClose = call -> {
                if (call.getMethod().getName().equals("close")) {
                    connection.createStatement().execute("RESET app.tenant");
                }
                return call.proceed();
            };
            ProxyFactory proxy = new ProxyFactory(connection);
            proxy.addAdvice(resetOnClose);
            return (Connection) proxy.getProxy();
        }
    }

    static class Tenants {
        @Bean(defaultCandidate = false)
        DataSource tenants(DataSource dataSource) {
            var tenants = new TenantDataSource();
            tenants.setTargetDataSource(dataSource);
            return tenants;
        }

        @Bean(defaultCandidate = false)
        DataSource second() {
            return Databases.pool(LATE);
        }

        static String selectedInATransaction(BeanFactory beans) {
            var jdbc = new JdbcTemplate(beans.getBean("tenants", DataSource.class));
            return beans.getBean(Synod.class)
                    .transaction(() -> jdbc.queryForObject("SHOW app.tenant", String.class))
                    .value();
        }
    }

    @Test
    void statementNeverLosesTheTenantThatAWrapperHasSet() {
        ApplicationContextRunner runner =
                on(LATE).withPropertyValues("synod.databases.dataSource=late").withUserConfiguration(Tenants.class);
        runner.withPropertyValues("synod.pools-behind.tenants=dataSource")
                .run(context ->
                        assertThat(Tenants.selectedInATransaction(context)).isEqualTo("acme"));
        runner.withPropertyValues("synod.pools-behind.tenants=dataSource,second")
                .run(context -> assertThatThrownBy(() -> Tenants.selectedInATransaction(context))
                        .hasMessageContaining("runs SQL when a connection is closed"));
    }

    @AutoConfigurationPackage
    static class Entities {}

    @Test
    void hibernatesPostCommitListenerCannotRunBeforeTheGlobalCommit() {
        ApplicationContextRunner runner = on(POSTGRES, Boot.JPA)
                .withUserConfiguration(Entities.class)
                .withPropertyValues("spring.jpa.properties.hibernate.cache.use_second_level_cache=false");
        runner.run(context -> {
            var local = new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
            Runnable global = () -> context.getBean(Synod.class).transaction(() -> local.execute(status -> null));
            global.run();
            var factory = context.getBean(EntityManagerFactory.class).unwrap(SessionFactoryImplementor.class);
            factory.getEventEngine()
                    .getListenerRegistry()
                    .getEventListenerGroup(EventType.POST_COMMIT_INSERT)
                    .appendListener(new PostInsertEventListener() {
                        @Override
                        public void onPostInsert(PostInsertEvent event) {}

                        @Override
                        public boolean requiresPostCommitHandling(EntityPersister persister) {
                            return true;
                        }
                    });
            assertThatThrownBy(global::run).hasMessageContaining("post-commit listeners");
        });
    }

    static class Decorator implements BeanPostProcessor {
        @Override
        public Object postProcessAfterInitialization(Object bean, String name) {
            return bean instanceof DataSource ? new ProxyFactory(bean).getProxy() : bean;
        }
    }

    @Test
    void decoratorIsAcceptedOnlyIfItsPoolIsNamed() {
        ApplicationContextRunner runner = on(POSTGRES, Boot.JDBC_TRANSACTIONS).withBean(Decorator.class);
        assertRejected(runner, "synod.pools-behind");
        runner.withPropertyValues("synod.pools-behind.dataSource=dataSource")
                .run(context -> assertThat(context).hasNotFailed());
    }

    static class LateWork {
        @SynodTransactional
        @Transactional(value = "first", noRollbackFor = IOException.class)
        void run(Executable work) throws Throwable {
            work.execute();
        }
    }

    @Test
    @NeedsMySql
    void connectionThatIsBorrowedLateStillBelongsToItsTransaction() {
        HikariDataSource pool = Databases.pool(LATE);
        pool.setAutoCommit(false);
        DataSource first = new LazyConnectionDataSourceProxy(pool);
        new ApplicationContextRunner()
                .withConfiguration(AutoConfigurations.of(SynodAutoConfiguration.class, Boot.TRANSACTIONS))
                .withPropertyValues("synod.databases.a=late", "synod.databases.b=mysql")
                .withBean(LateWork.class)
                .withBean("a", DataSource.class, () -> first)
                .withBean("b", DataSource.class, () -> Databases.pool(MYSQL))
                .withInitializer(context -> List.of("a first", "b second")
                        .forEach(names -> ((GenericApplicationContext) context)
                                .registerBean(
                                        names.substring(2),
                                        PlatformTransactionManager.class,
                                        () -> new JdbcTransactionManager(
                                                context.getBean(names.substring(0, 1), DataSource.class)))))
                .run(context -> {
                    var a = new JdbcTemplate(first);
                    var b = new JdbcTemplate(context.getBean("b", DataSource.class));
                    var separate = new TransactionTemplate(context.getBean("second", PlatformTransactionManager.class));
                    separate.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
                    LateWork service = context.getBean(LateWork.class);
                    service.run(() -> a.execute("CREATE TABLE log (id INT)"));
                    b.execute("CREATE TABLE synod_test_log (id INT)");
                    assertThat(catchThrowable(() -> service.run(() -> {
                                separate.execute(status -> new SimpleJdbcInsert(a)
                                        .withTableName("log")
                                        .execute(Map.of("id", 1)));
                                a.update("INSERT INTO log VALUES (2)");
                                Transaction.current().orElseThrow().beginCall("POST", "a call that never completes");
                            })))
                            .hasMessageContaining("never completes");
                    assertThat(a.queryForList("SELECT * FROM log")).isEmpty();
                    // A named exception commits, also if the method's own data source had nothing to do.
                    assertThat(catchThrowable(() -> service.run(() -> {
                                b.update("INSERT INTO synod_test_log VALUES (1)");
                                throw new IOException();
                            })))
                            .isInstanceOf(IOException.class);
                    assertThat(b.queryForList("SELECT * FROM synod_test_log")).hasSize(1);
                });
    }

    static class Listener {
        @TransactionalEventListener
        void afterCommit(Runnable event) {
            event.run();
        }
    }

    @Test
    void calleeRunsSeveralLocalTransactionsInOneBranchAndItsHooksAfterTheCommit() {
        on(CALLEE, Boot.JDBC_TRANSACTIONS)
                .withBean(Listener.class)
                .withPropertyValues("synod.databases.dataSource=callee")
                .run(context -> {
                    Synod synod = context.getBean(Synod.class);
                    var jdbc = new JdbcTemplate(context.getBean(DataSource.class));
                    var writing = new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
                    var reading = new TransactionTemplate(writing.getTransactionManager());
                    reading.setReadOnly(true);
                    jdbc.execute("CREATE TABLE log (id INT)");
                    Runnable write = () -> writing.execute(status -> jdbc.update("INSERT INTO log VALUES (1)"));
                    IntSupplier count = () ->
                            reading.execute(status -> jdbc.queryForObject("SELECT count(*) FROM log", Integer.class));

                    List<Integer> seen = new CopyOnWriteArrayList<>();
                    Runnable observe = () -> seen.add(count.getAsInt());
                    Runnable listener = () -> context.publishEvent(observe);
                    Runnable callback = () ->
                            TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                                @Override
                                public void afterCommit() {
                                    observe.run();
                                }
                            });
                    for (Runnable hook : List.of(listener, callback)) {
                        assertThat(joinAndCommit(synod, () -> {
                                    write.run();
                                    writing.executeWithoutResult(status -> hook.run());
                                }))
                                .isNull();
                        // This waits for the hook.
                        synod.close();
                    }
                    assertThat(seen).containsExactly(1, 2);
                    jdbc.execute("DELETE FROM log");
                    assertThat(joinAndCommit(synod, () -> {
                                // As in find-or-create.
                                catchThrowable(() -> reading.execute(
                                        status -> jdbc.queryForObject("SELECT id FROM log", Integer.class)));
                                for (int expected = 0; expected < 3; expected++, write.run()) {
                                    assertThat(count.getAsInt()).isEqualTo(expected);
                                }
                            }))
                            .isNull();
                    await().until(() -> count.getAsInt() == 3);
                });
    }
}
