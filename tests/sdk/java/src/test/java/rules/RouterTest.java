package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import com.baomidou.dynamic.datasource.annotation.DS;
import com.baomidou.dynamic.datasource.annotation.DSTransactional;
import com.baomidou.dynamic.datasource.provider.DynamicDataSourceProvider;
import com.baomidou.dynamic.datasource.spring.boot.autoconfigure.DynamicDataSourceAutoConfiguration;
import example.synod.junit.SynodExtension;
import example.synod.spring.SynodAutoConfiguration;
import example.synod.spring.SynodTransactional;
import java.util.List;
import java.util.Map;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.jdbc.autoconfigure.DataSourceTransactionManagerAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.boot.transaction.autoconfigure.TransactionAutoConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Transactional;

/** baomidou's dynamic-datasource, a router that Synod does not know. */
class RouterTest {
    static final String A = Databases.create("POSTGRES", "router");
    static final String B = Databases.create("MYSQL", "router");
    static final String NAMED_POOLS = "synod.pools-behind.dataSource=a,b";

    @RegisterExtension
    static SynodExtension dev = new SynodExtension("a=" + A, "b=" + B);

    final ApplicationContextRunner runner = new ApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(
                    SynodAutoConfiguration.class,
                    DynamicDataSourceAutoConfiguration.class,
                    DataSourceTransactionManagerAutoConfiguration.class,
                    TransactionAutoConfiguration.class))
            .withUserConfiguration(Pools.class, Service.class)
            .withPropertyValues("spring.datasource.dynamic.primary=a", "synod.databases.a=a", "synod.databases.b=b");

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
            for (DataSource pool : List.of(a, b)) {
                new JdbcTemplate(pool).execute("CREATE TABLE IF NOT EXISTS log (name VARCHAR(50))");
                new JdbcTemplate(pool).execute("DELETE FROM log");
            }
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
            Databases.requireTwoPhases();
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
    void routerIsRejectedUnlessItsPoolsAreNamed() {
        runner.run(context -> assertThat(context)
                .getFailure()
                .hasStackTraceContaining("DynamicRoutingDataSource is not a registered pool")
                .hasStackTraceContaining("synod.pools-behind"));
    }

    @Test
    void eachRowGoesToItsDatabaseAndFollowsTheOutcome() {
        runner.withPropertyValues(NAMED_POOLS).run(context -> {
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

    @Test
    void rowThatWouldMissItsDatabaseOrTheTransactionIsRejected() {
        runner.withPropertyValues(NAMED_POOLS).run(context -> {
            Service service = context.getBean(Service.class);
            assertThatThrownBy(() -> service.global(() -> service.local(service::writeB)))
                    .hasMessageContaining("selects the pool of 'b'");
            assertThatThrownBy(() -> service.global(service::writeUnregistered))
                    .hasMessageContaining("give it only registered pools");
            assertThatThrownBy(() -> service.global(() -> service.routerTransaction(service::writeA)))
                    .hasStackTraceContaining("remove the local transaction");
            assertThat(logs(context)).containsOnly(List.of());
        });
    }

    private static List<List<String>> logs(BeanFactory beans) {
        return Stream.of("a", "b")
                .map(name -> new JdbcTemplate(beans.getBean(name, DataSource.class)))
                .map(jdbc -> jdbc.queryForList("SELECT name FROM log", String.class))
                .toList();
    }
}
