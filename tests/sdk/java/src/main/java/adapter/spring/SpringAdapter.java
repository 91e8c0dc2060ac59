package adapter.spring;

import adapter.Operations;
import adapter.Versions;
import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.ds.ItemDataSource;
import com.baomidou.mybatisplus.core.mapper.BaseMapper;
import com.fasterxml.jackson.databind.JsonNode;
import example.synod.Committed;
import example.synod.Event;
import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.Message;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.Work;
import example.synod.spring.Outbox;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodTransactional;
import jakarta.persistence.Entity;
import jakarta.persistence.Id;
import java.io.IOException;
import java.net.URI;
import java.sql.Connection;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executor;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Mapper;
import org.apache.ibatis.annotations.Update;
import org.jooq.DSLContext;
import org.jooq.impl.DSL;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Primary;
import org.springframework.dao.TransientDataAccessException;
import org.springframework.data.jpa.repository.JpaRepository;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.support.JdbcTransactionManager;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.stereotype.Component;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClientResponseException;

/**
 * The adapter with Spring MVC. On {@code a} it uses {@code template}, {@code jpa}, {@code jooq} or {@code mybatis};
 * on {@code b}, JdbcTemplate.
 */
@SpringBootApplication
public class SpringAdapter {
    private static final String LIBRARY = Operations.INTEGRATION[0];

    public static void main(String[] arguments) throws IOException {
        if (List.of(arguments).contains("--versions")) {
            Versions.print();
            return;
        }
        System.setOut(System.err);

        new SpringApplicationBuilder(SpringAdapter.class)
                .properties(
                        "server.port=" + System.getenv("LISTEN").split(":")[1],
                        "synod.databases.a=a",
                        "synod.databases.b=b",
                        "logging.level.root=warn",
                        "libraries=" + String.join(",", Operations.INTEGRATION))
                .profiles(Operations.INTEGRATION)
                .run();
    }

    @Bean
    @Primary
    DataSource a() {
        DataSource pool = Operations.pool("a");
        if (!Operations.uses("dynamic")) return pool;
        DataSource item = new ItemDataSource("a", pool, pool, false, false, null);
        var router = new DynamicRoutingDataSource(List.of(() -> Map.of("a", item)));
        router.setPrimary("a");
        return router;
    }

    @Bean
    DataSource b() {
        return Operations.pool("b");
    }

    @Bean
    ThreadPoolTaskExecutor executor() {
        return new ThreadPoolTaskExecutor();
    }

    @Bean(defaultCandidate = false)
    PlatformTransactionManager managerOfB(@Qualifier("b") DataSource b) {
        return new JdbcTransactionManager(b);
    }

    @RestController
    record Routes(SpringOperations operations, Transactions transactions) {
        @SynodJoin
        @PostMapping("/join")
        ResponseEntity<Void> join(@RequestBody byte[] body, @RequestHeader Map<String, String> headers)
                throws Exception {
            if (headers.containsKey(Transaction.CONTEXT_HEADER)) {
                throw new AssertionError("the handler sees the context");
            }
            int status = transactions.local(Operations.JSON.readTree(body).path("ops"));
            return status == IncomingCall.NO_RESPONSE
                    ? null
                    : ResponseEntity.status(status).build();
        }

        @SynodJoin(JoinMode.OPTIONAL)
        @PostMapping("/optional/join")
        ResponseEntity<Void> optional(@RequestBody byte[] body, @RequestHeader Map<String, String> headers)
                throws Exception {
            return join(body, headers);
        }

        @SynodJoin(JoinMode.READ_ONLY)
        @PostMapping("/read/join")
        ResponseEntity<Void> read(@RequestBody byte[] body, @RequestHeader Map<String, String> headers)
                throws Exception {
            return join(body, headers);
        }

        @SynodJoin(JoinMode.READ_ONLY_STALE)
        @PostMapping("/stale/join")
        ResponseEntity<Void> stale(@RequestBody byte[] body, @RequestHeader Map<String, String> headers)
                throws Exception {
            return join(body, headers);
        }

        @PostMapping("/unmarked/join")
        Map<String, Object> unmarked(@RequestBody byte[] body) throws IOException {
            return operations.respond("unmarked/join", Operations.JSON.readTree(body));
        }

        @PostMapping("/{route}")
        Map<String, Object> respond(@PathVariable String route, @RequestBody byte[] body) throws IOException {
            return operations.respond(route, Operations.JSON.readTree(body));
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

        @SynodListener(value = "transactions", transactional = true, timeout = "21s")
        void consumeInTransaction(Message message) throws Exception {
            consume(message);
        }

        @SynodListener(value = "hanging", concurrency = 1, timeout = "1s")
        void consumeBriefly(Message message) throws Exception {
            consume(message);
        }

        @SynodListener(value = "batches", batch = true, timeout = "21s")
        void consumeBatch(List<Message> messages) throws Exception {
            operations.consumeBatch(messages);
        }
    }

    @Component
    static class SpringOperations extends Operations {
        private final BeanFactory beans;
        private final ApplicationEventPublisher events;
        private final Clients clients;

        SpringOperations(
                Synod synod,
                DataSource a,
                @Qualifier("b") DataSource b,
                BeanFactory beans,
                ApplicationEventPublisher events,
                Clients clients) {
            super(synod, a, b);
            this.beans = beans;
            this.events = events;
            this.clients = clients;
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
        protected void runInSavepoint(Work<?, Exception> work, boolean commits) throws Exception {
            // JPA has no savepoints, but its connection has.
            if (LIBRARY.equals("jpa")) super.runInSavepoint(work, commits);
            else runInTransaction(TransactionDefinition.PROPAGATION_NESTED, work, commits);
        }

        @Override
        protected void enclose(String sql, Work<?, Exception> work) throws Exception {
            Work<?, Exception> both = () -> {
                execute("a", sql);
                return work.run();
            };
            runInTransaction(TransactionDefinition.PROPAGATION_REQUIRED, both, false);
        }

        private void runInTransaction(int propagation, Work<?, Exception> work, boolean commits) throws Exception {
            PlatformTransactionManager manager = beans.getBean("transactionManager", PlatformTransactionManager.class);
            TransactionStatus status = manager.getTransaction(new DefaultTransactionDefinition(propagation));
            try {
                work.run();
            } catch (Exception error) {
                manager.rollback(status);
                throw error;
            }
            if (commits) manager.commit(status);
            else manager.rollback(status);
        }

        @Override
        protected Executor executor() {
            return beans.getBean("executor", Executor.class);
        }

        @Override
        protected Connection connection(String database) {
            return DataSourceUtils.getConnection(databases.get(database));
        }

        @Override
        protected void execute(String database, String sql) {
            if (database.equals("a") && LIBRARY.equals("mybatis")) {
                beans.getBean(LedgerMapper.class).execute(sql);
            } else if (database.equals("a") && LIBRARY.equals("jooq")) {
                beans.getBean(DSLContext.class).execute(sql);
            } else if (sql.startsWith("UPDATE")) {
                // With `execute`, MySQL's driver would first ask whether the session is read-only.
                new JdbcTemplate(databases.get(database)).update(sql);
            } else {
                executeOnPool(database, sql);
            }
        }

        @Override
        protected void save(String database, String id) {
            if (database.equals("a") && LIBRARY.equals("jpa")) {
                beans.getBean(LedgerRepository.class).save(new Ledger(id));
            } else if (database.equals("a") && LIBRARY.equals("mybatis")) {
                beans.getBean(LedgerMapper.class).insert(List.of(new Ledger(id)));
            } else if (database.equals("a") && LIBRARY.equals("jooq")) {
                beans.getBean(DSLContext.class)
                        .transaction(nested -> nested.dsl()
                                .insertInto(DSL.table("ledger"))
                                .values(id)
                                .execute());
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
        protected void publishMany(List<Event> copies) {
            beans.getBean(Outbox.class).publishMany(copies);
        }

        @Override
        protected void call(String url, String body, boolean discards) {
            Transaction txn = Transaction.current().orElseThrow();
            ResponseEntity<String> response;
            try {
                response = clients.post(URI.create(url), body);
            } catch (RestClientResponseException error) {
                if (!discards) throw error;
                txn.discard(error.getResponseHeaders().getFirst(Transaction.CALL_HEADER));
                return;
            } catch (RuntimeException error) {
                if (!discards) throw error;
                txn.discard(error);
                return;
            }
            if (discards) txn.discard(response.getHeaders().getFirst(Transaction.CALL_HEADER));
            else if (!response.getStatusCode().is2xxSuccessful()) throw new IllegalStateException(response.getBody());
        }

        @Override
        protected void hook(String event) {
            events.publishEvent(new Hook(event));
        }

        @Override
        protected void setRollbackOnly() {
            TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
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
interface LedgerMapper extends BaseMapper<Ledger> {
    @Update("${sql}")
    void execute(String sql);
}
