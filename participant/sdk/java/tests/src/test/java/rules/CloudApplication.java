package rules;

import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import example.synod.JoinMode;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.spring.SynodJoin;
import feign.Retryer;
import java.time.Duration;
import java.util.List;
import java.util.function.IntSupplier;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.cloud.client.DefaultServiceInstance;
import org.springframework.cloud.client.ServiceInstance;
import org.springframework.cloud.client.discovery.DiscoveryClient;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.core.env.Environment;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Isolation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

/** A service that calls itself through Feign, a circuit breaker and a load balancer. Its tests share one context. */
@SpringBootTest(
        classes = CloudApplication.Beans.class,
        webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT,
        properties = {
            "libraries=feign,resilience4j",
            "logging.level.root=warn",
            "spring.cloud.openfeign.circuitbreaker.enabled=true",
            "spring.cloud.loadbalancer.retry.retryable-status-codes=502",
            "resilience4j.timelimiter.configs.default.timeout-duration=60s",
            "resilience4j.timelimiter.instances.GuardedimpatientString.timeout-duration=1s"
        })
abstract class CloudApplication {
    static final String URL = Databases.postgres("cloud");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    /** What the callee does after its write. It returns the response's status. */
    static volatile IntSupplier callee;

    /** What a fallback does. */
    static volatile Runnable fallback;

    @Autowired
    Synod synod;

    @Autowired
    JdbcTemplate jdbc;

    @Autowired
    Inventory inventory;

    @FeignClient("inventory")
    interface Inventory {
        @GetMapping("/write/{name}")
        String write(@PathVariable String name);

        @GetMapping("/unmarked")
        void unmarked();

        @GetMapping("/count")
        int count();

        @GetMapping("/joined-count")
        int joinedCount();

        @GetMapping("/refuse")
        String refuse();

        default String writeBoth() {
            return write("first") + write("second");
        }
    }

    @FeignClient(name = "inventory", contextId = "guarded", fallback = Fallback.class)
    interface Guarded {
        @GetMapping("/write/{name}")
        void write(@PathVariable String name);

        @GetMapping("/write/{name}")
        void impatient(@PathVariable String name);
    }

    static class Fallback implements Guarded {
        @Override
        public void write(String name) {
            fallback.run();
        }

        @Override
        public void impatient(String name) {
            fallback.run();
        }
    }

    @EnableAutoConfiguration
    @EnableFeignClients(clients = {Inventory.class, Guarded.class})
    @Import({Routes.class, TransactionalRoutes.class, Fallback.class})
    static class Beans {
        @Bean
        DataSource dataSource() {
            return Databases.pool("postgresql", URL, 5);
        }

        /** It repeats a request whose response has the header Retry-After. */
        @Bean
        Retryer retryer() {
            return new Retryer.Default(1, 1, 2);
        }

        @Bean
        DiscoveryClient discovery(Environment environment) {
            return new DiscoveryClient() {
                @Override
                public String description() {
                    return "this process";
                }

                @Override
                public List<String> getServices() {
                    return List.of("inventory");
                }

                @Override
                public List<ServiceInstance> getInstances(String service) {
                    int port = environment.getRequiredProperty("local.server.port", Integer.class);
                    return List.of(new DefaultServiceInstance("only", service, "127.0.0.1", port, false));
                }
            };
        }
    }

    @RestController
    record Routes(JdbcTemplate jdbc) {
        @SynodJoin
        @GetMapping("/write/{name}")
        ResponseEntity<String> write(@PathVariable String name) {
            Transaction.current().orElseThrow().independentBy(name);
            jdbc.update("INSERT INTO log VALUES (?)", name);
            int status = callee.getAsInt();
            var response = ResponseEntity.status(status);
            if (status == 307) response.header("Location", "/write/redirected");
            if (status == 503) response.header("Retry-After", "0");
            return response.body(name);
        }

        @GetMapping("/unmarked")
        void unmarked() {
            jdbc.update("INSERT INTO log VALUES ('unmarked')");
        }
    }

    @RestController
    static class TransactionalRoutes {
        @Autowired
        JdbcTemplate jdbc;

        @SynodJoin(JoinMode.READ_ONLY)
        @Transactional(readOnly = true)
        @GetMapping("/count")
        int count() {
            return jdbc.queryForObject("SELECT count(*) FROM log", Integer.class);
        }

        @SynodJoin
        @Transactional(readOnly = true)
        @GetMapping("/joined-count")
        int joinedCount() {
            return count();
        }

        /** For the isolation level, Spring borrows the connection before the method has declared its key. */
        @SynodJoin(JoinMode.OPTIONAL)
        @Transactional(isolation = Isolation.REPEATABLE_READ)
        @GetMapping("/refuse")
        String refuse() {
            Transaction.current().orElseThrow().independentBy("refused");
            jdbc.update("INSERT INTO log VALUES ('refused')");
            TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
            return "sold out";
        }
    }

    @BeforeEach
    void reset() {
        jdbc.execute("CREATE TABLE IF NOT EXISTS log (name TEXT)");
        jdbc.execute("DELETE FROM log");
        callee = () -> 200;
        fallback = () -> {};
    }

    /** Runs work in a global transaction that also writes the row "caller". */
    void commit(Runnable work) {
        synod.transaction(() -> {
            Transaction.current().orElseThrow().independentBy("caller");
            work.run();
            return write("caller");
        });
    }

    void abort(Runnable work) {
        assertThatThrownBy(() -> commit(() -> {
                    work.run();
                    throw new IllegalStateException("abort");
                }))
                .hasMessage("abort");
    }

    int write(String name) {
        return jdbc.update("INSERT INTO log VALUES (?)", name);
    }

    /** Returns the rows, once no branch is in doubt. */
    List<String> log() {
        String prepared = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()";
        await().atMost(Duration.ofSeconds(90))
                .until(() -> jdbc.queryForList(prepared).isEmpty());
        return jdbc.queryForList("SELECT name FROM log ORDER BY name", String.class);
    }
}
