package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.awaitility.Awaitility.await;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.annotation.DS;
import com.baomidou.dynamic.datasource.annotation.DSTransactional;
import com.baomidou.dynamic.datasource.annotation.DsTxEventListener;
import com.baomidou.dynamic.datasource.provider.DynamicDataSourceProvider;
import com.baomidou.dynamic.datasource.spring.boot.autoconfigure.DynamicDataSourceAutoConfiguration;
import com.baomidou.dynamic.datasource.tx.DsPropagation;
import com.zaxxer.hikari.HikariDataSource;
import example.synod.Event;
import example.synod.Message;
import example.synod.Synod;
import example.synod.spring.Outbox;
import example.synod.spring.SynodAutoConfiguration;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodTransactional;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Transactional;

/** baomidou's dynamic-datasource, with pools that it creates and with pools that are beans. */
@NeedsMySql
class RouterTest {
    static final String A = Databases.postgres("router");
    static final String B = Databases.mysql("router");
    static final String NAMED_POOLS = "synod.pools-behind.dataSource=a,b";

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("a", A).with("b", B);

    final ApplicationContextRunner withoutPools = new ApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(
                    SynodAutoConfiguration.class,
                    DynamicDataSourceAutoConfiguration.class,
                    Boot.JDBC_TRANSACTIONS,
                    Boot.TRANSACTIONS))
            .withUserConfiguration(Service.class)
            .withPropertyValues("spring.datasource.dynamic.primary=a", "synod.databases.a=a", "synod.databases.b=b");

    final ApplicationContextRunner withBeans = withoutPools.withUserConfiguration(Pools.class);

    final ApplicationContextRunner withProperties = withoutPools
            .withPropertyValues(Databases.properties("spring.datasource.dynamic.datasource.a", A))
            .withPropertyValues(Databases.properties("spring.datasource.dynamic.datasource.b", B))
            .withPropertyValues(Databases.properties("spring.datasource.dynamic.datasource.replica", A))
            .withPropertyValues(
                    "spring.datasource.dynamic.datasource.a.type=" + HikariDataSource.class.getName(),
                    "synod.local-data-sources=replica");

    @BeforeEach
    void reset() {
        for (String url : List.of(A, B)) {
            try (HikariDataSource pool = Databases.pool(url)) {
                new JdbcTemplate(pool).execute("CREATE TABLE IF NOT EXISTS log (name VARCHAR(50))");
                new JdbcTemplate(pool).execute("DELETE FROM log");
            }
        }
    }

    static class Pools {
        @Bean(defaultCandidate = false)
        DataSource a() {
            return Databases.pool(A);
        }

        @Bean(defaultCandidate = false)
        DataSource b() {
            return Databases.pool(B);
        }

        @Bean
        DynamicDataSourceProvider provider(@Qualifier("a") DataSource a, @Qualifier("b") DataSource b) {

            return () -> Map.of("a", a, "b", b, "unregistered", Databases.pool(B));
        }
    }

    public static class Service {
        private final JdbcTemplate jdbc;

        Service(DataSource router) {
            this.jdbc = new JdbcTemplate(router);
        }

        @SynodTransactional
        public void global(Runnable work) {
            work.run();
        }

        @Transactional
        public void local(Runnable work) {
            work.run();
        }

        @DSTransactional
        public void routerTransaction(Runnable work) {
            work.run();
        }

        @DSTransactional(propagation = DsPropagation.REQUIRES_NEW)
        public void separateRouterTransaction() {}

        @DS("replica")
        public List<String> readReplica() {
            return jdbc.queryForList("SELECT name FROM log", String.class);
        }

        @DS("group")
        public String engineOfGroup() {
            return jdbc.queryForObject("SELECT version()", String.class);
        }

        public void writeA() {
            jdbc.update("INSERT INTO log VALUES ('a')");
        }

        @DS("b")
        @Transactional
        public void writeB() {
            jdbc.update("INSERT INTO log VALUES ('b')");
        }

        @DS("unregistered")
        public void writeUnregistered() {
            jdbc.update("INSERT INTO log VALUES ('unregistered')");
        }
    }

    @Test
    void providersUnregisteredPoolIsRejected() {
        withBeans.run(context -> assertThat(context)
                .getFailure()
                .hasStackTraceContaining(
                        "'unregistered', because its com.zaxxer.hikari.HikariDataSource is not a registered pool")
                .hasStackTraceContaining("synod.pools-behind"));
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void eachRowGoesToItsDatabaseAndFollowsTheOutcome(boolean hasBeans) {
        runner(hasBeans).run(context -> {
            Service service = context.getBean(Service.class);
            Runnable aborting = () -> {
                service.writeA();
                service.writeB();
                throw new IllegalStateException("abort");
            };
            assertThatThrownBy(() -> service.global(aborting)).hasMessage("abort");
            assertThat(logs(context)).containsOnly(List.of());
            service.global(() -> {
                service.writeA();
                service.writeB();
            });
            assertThat(logs(context)).containsExactly(List.of("a"), List.of("b"));
        });
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void rowThatWouldMissItsDatabaseOrTheTransactionIsRejected(boolean hasBeans) {
        runner(hasBeans).run(context -> {
            Service service = context.getBean(Service.class);
            context.getBean(DynamicRoutingDataSource.class).addDataSource("unregistered", Databases.pool(B));
            assertThatThrownBy(() -> service.global(() -> service.local(service::writeB)))
                    .hasMessageContaining("selects the pool of 'b'");
            assertThatThrownBy(() -> service.global(service::writeUnregistered))
                    .hasMessageContaining("give it only registered pools");

            assertThat(logs(context)).containsOnly(List.of());
        });
    }

    @Test
    void dsTransactionalIsPartOfTheGlobalTransaction() {
        withProperties.run(context -> {
            Service service = context.getBean(Service.class);
            Runnable both = () -> service.routerTransaction(() -> {
                service.writeA();
                service.writeB();
            });
            Runnable failing = () -> {
                both.run();
                throw new IllegalStateException("abort");
            };
            assertThatThrownBy(() -> service.routerTransaction(failing)).hasMessage("abort");
            assertThatThrownBy(() -> service.global(failing)).hasMessage("abort");
            assertThatThrownBy(() -> service.global(() -> catchThrowable(() -> service.routerTransaction(failing))))
                    .hasMessage("abort");
            assertThatThrownBy(() -> service.routerTransaction(() -> service.global(both)))
                    .hasMessageContaining("cannot begin inside @DSTransactional");
            assertThatThrownBy(() -> service.global(service::separateRouterTransaction))
                    .hasMessageContaining("@DSTransactional with REQUIRES_NEW");
            assertThat(logs(context)).containsOnly(List.of());

            service.global(() -> {
                both.run();
                assertThat(service.readReplica()).isEmpty();
            });
            assertThat(logs(context)).containsExactly(List.of("a"), List.of("b"));
        });
    }

    @Test
    void groupMustBeLocalAndThenKeepsItsRotation() {
        ApplicationContextRunner withGroup = withProperties
                .withPropertyValues(Databases.properties("spring.datasource.dynamic.datasource.group_1", A))
                .withPropertyValues(Databases.properties("spring.datasource.dynamic.datasource.group_2", B));
        withGroup
                .withPropertyValues("synod.databases[group_1]=a", "synod.databases[group_2]=b")
                .run(context -> {
                    Service service = context.getBean(Service.class);
                    assertThatThrownBy(() -> service.global(service::engineOfGroup))
                            .hasMessageContaining("list [group_1, group_2] in synod.local-data-sources");
                });
        withGroup.withPropertyValues("synod.local-data-sources=group_1,group_2").run(context -> {
            Service service = context.getBean(Service.class);
            service.global(() -> assertThat(service.engineOfGroup()).isNotEqualTo(service.engineOfGroup()));
        });
    }

    record Consumer(Service service) {
        @SynodListener(value = "routed", dataSource = "b")
        void consume(Message message) {
            service.writeB();
        }
    }

    @Test
    void listenerNamesADataSourceOfTheRouter() {
        withProperties.withBean(Consumer.class).run(context -> {
            Synod synod = context.getBean(Synod.class);
            Outbox outbox = new Outbox(
                    synod, context.getBean(DynamicRoutingDataSource.class).getDataSource("b"));
            context.getBean(Service.class).global(() -> outbox.publish(new Event("routed", null, "")));
            await().atMost(Duration.ofSeconds(60))
                    .until(() -> logs(context).get(1).equals(List.of("b")));
        });
    }

    static class RouterListener {
        @DsTxEventListener
        public void afterCommit(String event) {}
    }

    @Test
    void unsafeFeaturesAreRejectedAtStartup() {
        StartupTest.assertRejected(withProperties.withBean(RouterListener.class), "@DsTxEventListener");
        StartupTest.assertRejected(
                withProperties.withPropertyValues("spring.datasource.dynamic.druid.filters=stat,wall"), "wall filter");
    }

    private ApplicationContextRunner runner(boolean hasBeans) {
        return hasBeans ? withBeans.withPropertyValues(NAMED_POOLS) : withProperties;
    }

    private static List<List<String>> logs(BeanFactory beans) {
        return Stream.of("a", "b")
                .map(name -> new JdbcTemplate(
                        beans.getBean(DynamicRoutingDataSource.class).getDataSource(name)))
                .map(jdbc -> jdbc.queryForList("SELECT name FROM log", String.class))
                .toList();
    }
}
