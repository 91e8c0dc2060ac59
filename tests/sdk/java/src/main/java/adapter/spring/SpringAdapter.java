package adapter.spring;

import adapter.Operations;
import example.synod.Committed;
import example.synod.Event;
import example.synod.IncomingCall;
import example.synod.Message;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.spring.Outbox;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodRequestInterceptor;
import example.synod.spring.SynodTransactional;
import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import java.sql.Connection;
import java.util.Map;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.annotations.Mapper;
import org.apache.ibatis.annotations.Update;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.boot.restclient.RestTemplateBuilder;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import org.springframework.dao.TransientDataAccessException;
import org.springframework.data.jpa.repository.JpaRepository;
import org.springframework.http.MediaType;
import org.springframework.http.RequestEntity;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.stereotype.Component;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.client.RestTemplate;
import tools.jackson.databind.JsonNode;

/**
 * The adapter with Spring MVC. On {@code a} it uses {@code template}, {@code jpa} or {@code mybatis}; on {@code b},
 * JdbcTemplate.
 */
@SpringBootApplication
public class SpringAdapter {
    private static final String LIBRARY = Operations.INTEGRATION[0];

    public static void main(String[] arguments) {
        System.setOut(System.err);
        String jpa = "org.springframework.boot.hibernate.autoconfigure.HibernateJpaAutoConfiguration,"
                + "org.springframework.boot.data.jpa.autoconfigure.DataJpaRepositoriesAutoConfiguration";
        String mybatis = "org.mybatis.spring.boot.autoconfigure.MybatisAutoConfiguration";
        new SpringApplicationBuilder(SpringAdapter.class)
                .properties(
                        "server.port=" + System.getenv("LISTEN").split(":")[1],
                        "synod.databases.a=a",
                        "synod.databases.b=b",
                        "spring.http.clients.redirects=dont-follow",
                        "spring.http.clients.read-timeout=10s",
                        "logging.level.root=warn",
                        "spring.autoconfigure.exclude="
                                + (LIBRARY.equals("jpa")
                                        ? mybatis
                                        : LIBRARY.equals("mybatis") ? jpa : jpa + "," + mybatis))
                .run();
    }

    @Bean
    @Primary
    DataSource a() {
        return Operations.pool("a");
    }

    @Bean
    DataSource b() {
        return Operations.pool("b");
    }

    @Bean(defaultCandidate = false)
    PlatformTransactionManager managerOfB(@Qualifier("b") DataSource b) {
        return new JdbcTransactionManager(b);
    }

    @RestController
    record Routes(SpringOperations operations, Transactions transactions) {
        @SynodJoin
        @PostMapping("/join")
        ResponseEntity<Void> join(@RequestBody JsonNode body, @RequestHeader Map<String, String> headers)
                throws Exception {
            if (headers.containsKey(Transaction.CONTEXT_HEADER)) {
                throw new AssertionError("the handler sees the context");
            }
            int status = transactions.local(body.path("ops"));
            return status == IncomingCall.NO_RESPONSE
                    ? null
                    : ResponseEntity.status(status).build();
        }

        @PostMapping("/unmarked/join")
        Map<String, Object> unmarked(@RequestBody JsonNode body) {
            return operations.respond("unmarked/join", body);
        }

        @PostMapping("/{route}")
        Map<String, Object> respond(@PathVariable String route, @RequestBody JsonNode body) {
            return operations.respond(route, body);
        }
    }

    record Hook(String event) {}

    @Component
    @Transactional
    static class Transactions {
        private final SpringOperations operations;

        Transactions(SpringOperations operations) {
            this.operations = operations;
        }

        int local(JsonNode ops) throws Exception {
            return operations.work(ops, 0);
        }

        @SynodTransactional
        Transaction once(JsonNode ops) throws Exception {
            local(ops);
            return Transaction.current().orElseThrow();
        }

        @SynodTransactional(maxAttempts = 20)
        Transaction untilCommitted(JsonNode ops) throws Exception {
            local(ops);
            return Transaction.current().orElseThrow();
        }

        @SynodListener(value = "events", timeout = "21s")
        void consume(Message message) throws Exception {
            operations.work(Operations.JSON.readTree(message.body()), message.attempt());
        }
    }

    @Component
    static class SpringOperations extends Operations {
        private final BeanFactory beans;
        private final ApplicationEventPublisher events;
        private final RestClient client;
        private final RestTemplate template;

        SpringOperations(
                Synod synod,
                DataSource a,
                @Qualifier("b") DataSource b,
                BeanFactory beans,
                ApplicationEventPublisher events,
                RestClient.Builder client,
                RestTemplateBuilder template) {
            super(synod, a, b);
            this.beans = beans;
            this.events = events;
            this.client = client.requestInterceptor(new SynodRequestInterceptor())
                    .defaultStatusHandler(status -> true, (request, response) -> {})
                    .build();
            this.template = template.interceptors(new SynodRequestInterceptor())
                    .errorHandler(response -> false)
                    .build();
        }

        /** An annotation has fixed options. */
        @Override
        protected Committed<?> initiate(JsonNode ops, TransactionOptions options) throws Exception {
            Transactions transactions = beans.getBean(Transactions.class);
            if (options.equals(TransactionOptions.DEFAULTS)) {
                return resultOf(transactions.once(ops));
            }
            if (options.equals(TransactionOptions.DEFAULTS.withMaxAttempts(20))) {
                return resultOf(transactions.untilCommitted(ops));
            }
            return synod.transaction(options, () -> transactions.local(ops));
        }

        private static Committed<?> resultOf(Transaction committed) {
            return new Committed<>(null, committed.gtid(), committed.visible());
        }

        @Override
        protected void runLocalTransaction(String sql, String end) {
            // JPA has no savepoints.
            int propagation = LIBRARY.equals("jpa")
                    ? TransactionDefinition.PROPAGATION_REQUIRED
                    : TransactionDefinition.PROPAGATION_NESTED;
            PlatformTransactionManager manager = beans.getBean("transactionManager", PlatformTransactionManager.class);
            TransactionStatus status = manager.getTransaction(new DefaultTransactionDefinition(propagation));
            execute("a", sql);
            if (end.equals("commit")) manager.commit(status);
            if (end.equals("rollback")) manager.rollback(status);
        }

        @Override
        protected Connection connection(String database) {
            return DataSourceUtils.getConnection(databases.get(database));
        }

        @Override
        protected void execute(String database, String sql) {
            if (database.equals("a") && LIBRARY.equals("mybatis")) {
                beans.getBean(LedgerMapper.class).execute(sql);
            } else {
                executeOnPool(database, sql);
            }
        }

        @Override
        protected void save(String database, String id) {
            if (database.equals("a") && LIBRARY.equals("jpa")) {
                beans.getBean(LedgerRepository.class).save(new Ledger(id));
            } else if (database.equals("a") && LIBRARY.equals("mybatis")) {
                beans.getBean(LedgerMapper.class).save(id);
            } else {
                var jdbc = new JdbcTemplate(databases.get(database));
                new TransactionTemplate(beans.getBean("managerOfB", PlatformTransactionManager.class))
                        .execute(status -> jdbc.update("INSERT INTO ledger VALUES (?)", id));
            }
        }

        @Override
        protected void publish(Event event) {
            beans.getBean(Outbox.class).publish(event);
        }

        @Override
        protected void call(String url, String body, boolean discards) {
            Transaction txn = Transaction.current().orElseThrow();
            ResponseEntity<String> response;
            try {
                response = post(url, body);
            } catch (RuntimeException error) {
                if (!discards) throw error;
                txn.discard(error);
                return;
            }
            if (discards) txn.discard(response.getHeaders().getFirst(Transaction.CALL_HEADER));
            else if (!response.getStatusCode().is2xxSuccessful()) throw new IllegalStateException(response.getBody());
        }

        private ResponseEntity<String> post(String url, String body) {
            if (LIBRARY.equals("mybatis")) {
                var request = RequestEntity.post(url).contentType(MediaType.APPLICATION_JSON);
                return template.exchange(request.body(body), String.class);
            }
            return client.post()
                    .uri(url)
                    .contentType(MediaType.APPLICATION_JSON)
                    .body(body)
                    .retrieve()
                    .toEntity(String.class);
        }

        @Override
        protected void hook(String event) {
            events.publishEvent(new Hook(event));
        }

        @TransactionalEventListener
        void afterCommit(Hook hook) {
            runHook(hook.event);
        }

        @Override
        protected boolean isRetryable(Exception error) {
            return super.isRetryable(error) || error instanceof TransientDataAccessException;
        }
    }
}

@Entity
class Ledger {
    @Id
    String id;

    Ledger() {}

    Ledger(String id) {
        this.id = id;
    }
}

interface LedgerRepository extends JpaRepository<Ledger, String> {}

@Mapper
interface LedgerMapper {
    @Update("${sql}")
    void execute(String sql);

    @Insert("INSERT INTO ledger VALUES (#{id})")
    void save(String id);
}
