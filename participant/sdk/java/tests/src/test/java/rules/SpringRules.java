package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.awaitility.Awaitility.await;

import example.synod.AbortedException;
import example.synod.AfterCommitException;
import example.synod.Event;
import example.synod.Message;
import example.synod.RetryableException;
import example.synod.Step;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.UsageException;
import example.synod.spring.Outbox;
import example.synod.spring.SynodListener;
import example.synod.spring.SynodTransactional;
import io.micrometer.core.instrument.MeterRegistry;
import io.micrometer.core.instrument.Timer;
import jakarta.persistence.Cacheable;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.GenerationType;
import jakarta.persistence.Id;
import jakarta.persistence.LockModeType;
import jakarta.persistence.PostUpdate;
import jakarta.persistence.Version;
import java.io.FileNotFoundException;
import java.io.IOException;
import java.sql.Connection;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import javax.sql.DataSource;
import org.hibernate.Hibernate;
import org.hibernate.envers.Audited;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Qualifier;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.test.util.ReflectionTestUtils;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionTimedOutException;
import org.springframework.transaction.UnexpectedRollbackException;
import org.springframework.transaction.annotation.Isolation;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionPhase;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Spring's and Hibernate's rules keep their meaning in a global transaction. */
@SpringBootTest(
        classes = SpringRules.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.NONE,
        properties = {
            "spring.jpa.hibernate.ddl-auto=create",
            "libraries=jpa",
            "logging.level.root=warn",
            "spring.jpa.properties.hibernate.cache.region.factory_class=jcache",
            "spring.jpa.properties.hibernate.cache.region_prefix=${random.uuid}", // The contexts share one cache
            // manager.
            "spring.jpa.properties.hibernate.javax.cache.missing_cache_strategy=create"
        })
abstract class SpringRules {
    static final List<String> EVENTS = new CopyOnWriteArrayList<>();
    static ApplicationEventPublisher publisher;

    @Autowired
    Service service;

    @Autowired
    JdbcTemplate jdbc;

    @Autowired
    DataSource dataSource;

    @Autowired
    EntityManager entities;

    @Autowired
    EntityManagerFactory factory;

    @Autowired
    Outbox outbox;

    @Autowired
    Synod client;

    @Autowired
    PlatformTransactionManager manager;

    @Autowired
    Step.Runner<String, Void> authorization;

    @EnableAutoConfiguration
    @Import(Service.class)
    static class Application {
        @Bean
        Step.Runner<String, Void> authorization(Synod synod, JdbcTemplate jdbc) {
            return synod.step("authorization", String.class, Void.class, new Authorization(jdbc));
        }
    }

    record Authorization(JdbcTemplate jdbc) implements Step<String, Void> {
        @Override
        public Void onTry(Context step, String name) {
            jdbc.update("INSERT INTO log VALUES (?)", name);
            return null;
        }

        @Override
        public void onCancel(Context step, String name) {
            jdbc.update("UPDATE log SET name = 'voided' WHERE name = ?", name);
        }
    }

    @Entity(name = "account")
    @Audited
    @Cacheable
    static class Account {
        @Id
        @GeneratedValue(strategy = GenerationType.TABLE)
        Long id;

        @Version
        int version;

        int balance;

        /** Runs in the last flush. */
        @PostUpdate
        void updated() {
            publisher.publishEvent(new Change("flushed"));
        }
    }

    record Change(String name) {}

    static class Service {
        @Autowired
        JdbcTemplate jdbc;

        @SynodTransactional(labels = "kind=#work.class.simpleName")
        @Transactional
        void global(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional(maxAttempts = 3)
        @Transactional
        void retrying(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional
        @Transactional(readOnly = true)
        void reading(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional
        @Transactional(isolation = Isolation.SERIALIZABLE, timeout = 1)
        void strict(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional
        @Transactional(propagation = Propagation.REQUIRES_NEW)
        void anotherGlobal(Executable work) throws Throwable {
            work.execute();
        }

        @Transactional
        void local(Executable work) throws Throwable {
            work.execute();
        }

        @Transactional(propagation = Propagation.REQUIRES_NEW)
        void separate(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional
        @Transactional(noRollbackFor = FileNotFoundException.class)
        void lenient(Executable work) throws Throwable {
            work.execute();
        }

        @SynodTransactional(maxAttempts = 3)
        @Transactional
        void debit(Account account) {
            account.balance -= 10;
            throw new RetryableException("a conflict", null);
        }

        @SynodListener("transfers")
        @Transactional
        void transfer(Message message) throws IOException {
            jdbc.update("INSERT INTO log VALUES (?)", "debit " + message.attempt());
            if (message.attempt() == 1) throw new IOException("between two writes");
            jdbc.update("INSERT INTO log VALUES (?)", "credit " + message.attempt());
        }

        @TransactionalEventListener
        void committed(Change change) {
            EVENTS.add(change.name + " committed " + jdbc.queryForObject("SELECT count(*) FROM log", Integer.class));
        }

        @TransactionalEventListener(phase = TransactionPhase.AFTER_ROLLBACK)
        void rolledBack(Change change) {
            EVENTS.add(change.name + " rolled back");
        }

        @SynodListener("changes")
        @Transactional
        void consume(Change change) {
            if (!change.name.equals("ignored")) jdbc.update("INSERT INTO log VALUES (?)", change.name);
        }
    }

    abstract String isolationSql();

    @BeforeEach
    void reset(@Autowired ApplicationEventPublisher events) {
        jdbc.execute("CREATE TABLE IF NOT EXISTS log (name VARCHAR(50) PRIMARY KEY)");
        jdbc.execute("DELETE FROM log");
        publisher = events;
        EVENTS.clear();
    }

    @AfterEach
    void noConnectionIsLeft(@Autowired MeterRegistry meters) {
        await().until(() -> meters.get("jdbc.connections.active").gauge().value() == 0);
    }

    void write(String name) {
        jdbc.update("INSERT INTO log VALUES (?)", name);
    }

    List<String> log() {
        return jdbc.queryForList("SELECT name FROM log ORDER BY name", String.class);
    }

    /** Runs work whose branch is prepared, and then aborts. */
    void abortLate(Executable work) {
        assertThatThrownBy(() -> service.global(() -> {
                    work.execute();
                    Transaction.current().orElseThrow().beginCall("POST", "a call that never completes");
                }))
                .isInstanceOf(AbortedException.class);
    }

    long newAccount() throws Throwable {
        Account account = new Account();
        service.global(() -> entities.persist(account));
        return account.id;
    }

    List<Integer> state(long id) {
        return List.of("SELECT balance FROM account", "SELECT version FROM account", "SELECT count(*) FROM account_aud")
                .stream()
                .map(select -> jdbc.queryForObject(select + " WHERE id = " + id, Integer.class))
                .toList();
    }

    @Test
    void lastFlushAuditRowsCacheAndListenersFollowTheOutcome() throws Throwable {
        long id = newAccount();
        long other = newAccount();
        Executable work = () -> {
            write("one");
            publisher.publishEvent(new Change("early"));
            entities.find(Account.class, id).balance = 7;
            entities.lock(entities.find(Account.class, other), LockModeType.OPTIMISTIC_FORCE_INCREMENT);
        };
        abortLate(work);
        assertThat(List.of(state(id), state(other))).containsExactly(List.of(0, 0, 1), List.of(0, 0, 1));
        assertThat(entities.find(Account.class, id).balance).isZero();
        assertThat(EVENTS).containsExactly("early rolled back", "flushed rolled back");
        EVENTS.clear();
        service.global(work);
        assertThat(List.of(state(id), state(other))).containsExactly(List.of(7, 1, 2), List.of(0, 1, 1));
        assertThat(factory.getCache().contains(Account.class, id)).isTrue();
        assertThat(entities.find(Account.class, id).balance).isEqualTo(7);
        assertThat(EVENTS).containsExactly("early committed 1", "flushed committed 1");
    }

    @Test
    void idsFromATableAreNotReusedAfterAnAbort() {
        String select = "SELECT max(next_val) FROM hibernate_sequences";
        long before = jdbc.queryForObject(select, Long.class);
        abortLate(() -> {
            write("one");
            for (int count = 0; count < 60; count++) entities.persist(new Account());
        });
        assertThat(jdbc.queryForObject(select, Long.class)).isGreaterThan(before);
        assertThat(log()).isEmpty();
    }

    @Test
    void exceptionsAndRollbackOnlyAbort() throws Throwable {
        assertThatThrownBy(() -> service.global(() -> {
                    write("checked");
                    throw new IOException();
                }))
                .isInstanceOf(IOException.class);
        service.global(() -> {
            write("rollback-only");
            TransactionAspectSupport.currentTransactionStatus().setRollbackOnly();
        });
        assertThatThrownBy(() -> service.global(() -> {
                    write("caught");
                    assertThatThrownBy(() -> service.global(() -> Integer.parseInt("x")))
                            .isInstanceOf(NumberFormatException.class);
                }))
                .isInstanceOf(UnexpectedRollbackException.class);
        assertThat(log()).isEmpty();
    }

    @Test
    void onlyANamedExceptionCommits() {
        for (IOException error : List.of(new IOException("unnamed"), new FileNotFoundException("named"))) {
            Executable work = () -> {
                write(error.getMessage());
                throw error;
            };
            assertThatThrownBy(() -> service.lenient(work)).isSameAs(error);
        }
        assertThat(log()).containsExactly("named");
    }

    @Test
    void namedExceptionCountsAsASuccess(@Autowired MeterRegistry meters) {
        var successes = meters.find("synod.scope").tags("kind", "initiator", "outcome", "success");
        Supplier<Long> successCount =
                () -> successes.timers().stream().mapToLong(Timer::count).sum();
        long countBefore = successCount.get();
        Executable work = () -> {
            write("named");
            throw new FileNotFoundException();
        };
        assertThatThrownBy(() -> service.lenient(work)).isInstanceOf(FileNotFoundException.class);
        assertThat(successCount.get()).isEqualTo(countBefore + 1);
    }

    /** The status of another transaction's error would tell the caller to repeat the committed work. */
    @Test
    void namedExceptionDoesNotPassOnTheAbortOfAnotherTransaction() {
        var abort = new RetryableException("of another transaction", null);
        Throwable caused = new FileNotFoundException("caused").initCause(abort);
        Throwable suppressing = new FileNotFoundException("suppressing");
        suppressing.addSuppressed(abort);
        for (Throwable error : List.of(caused, suppressing)) {
            Executable work = () -> {
                write(error.getMessage());
                throw error;
            };
            assertThatThrownBy(() -> service.lenient(work)).isInstanceOf(AfterCommitException.class);
        }
        assertThat(log()).containsExactlyInAnyOrder("caused", "suppressing");
    }

    @Test
    void checkedExceptionOfANestedMethodAbortsEvenIfItIsCaught() {
        Executable half = () -> {
            write("debit");
            throw new IOException();
        };
        assertThatThrownBy(() -> service.global(() -> catchThrowable(() -> service.global(half))))
                .isInstanceOf(UnexpectedRollbackException.class);
        assertThat(log()).isEmpty();
    }

    @Test
    void checkedExceptionOfAListenerRollsBackAndRedelivers() throws Throwable {
        service.local(() -> outbox.publish(new Event("transfers", null, "")));
        await().atMost(Duration.ofSeconds(60)).until(() -> !log().isEmpty());
        assertThat(log()).containsExactly("credit 2", "debit 2");
    }

    @Test
    void cancelFindsWhatTheTryWrote() {
        abortLate(() -> {
            write("before");
            authorization.run("authorized");
            write("after");
        });
        await().atMost(Duration.ofSeconds(60)).until(() -> log().equals(List.of("voided")));
    }

    @Test
    void outsideDoesNotFlushTheChangesOfTheTransaction() throws Throwable {
        long id = newAccount();
        Account separate = new Account();
        abortLate(() -> {
            entities.find(Account.class, id).balance = 7;
            client.outside(() -> {
                service.local(() -> entities.persist(separate));
                return null;
            });
        });
        assertThat(List.of(state(id), state(separate.id))).containsOnly(List.of(0, 0, 1));
    }

    @Test
    void entityThatAnAfterCommitCallbackSavesIsCommitted() throws Throwable {
        Account account = new Account();
        var callback = new TransactionSynchronization() {
            @Override
            public void afterCommit() {
                new TransactionTemplate(manager).executeWithoutResult(status -> entities.persist(account));
            }
        };
        service.global(() -> TransactionSynchronizationManager.registerSynchronization(callback));
        assertThat(state(account.id)).containsExactly(0, 0, 1);
    }

    @ParameterizedTest
    @EnumSource(names = {"REQUIRED", "REQUIRES_NEW"})
    void localTransactionThatIsLeftOpenFailsTheScope(Propagation propagation) {
        Executable work = () -> {
            write("before");
            manager.getTransaction(new DefaultTransactionDefinition(propagation.value()));
            write("inside");
        };
        assertThatThrownBy(() -> service.global(work)).hasMessageContaining("left a local transaction open");
        assertThat(TransactionSynchronizationManager.getResourceMap()).isEmpty();
        assertThat(log()).isEmpty();
    }

    @Test
    void entitiesLookUnsavedAfterAnAbort() throws Throwable {
        long id = newAccount();
        Account persisted = new Account();
        Map<String, Account> others = new HashMap<>();
        abortLate(() -> {
            entities.persist(persisted);
            others.put("merged", entities.merge(new Account()));
            others.put("updated", entities.find(Account.class, id));
            others.get("updated").balance = 7;
        });
        assertThat(persisted.id).isNull();
        assertThat(others.get("merged").id).isNull();
        assertThat(others.get("updated").version).isZero();

        service.global(() -> {
            entities.persist(persisted);
            entities.merge(others.get("updated"));
        });
        assertThat(List.of(state(persisted.id), state(id))).containsExactly(List.of(0, 0, 1), List.of(7, 1, 2));
    }

    @Test
    void retryIsRefusedIfTheWorkDidNotLoadItsEntity() throws Throwable {
        long id = newAccount();
        Account detached = entities.find(Account.class, id);
        assertThatThrownBy(() -> service.debit(detached)).isInstanceOf(RetryableException.class);
        assertThat(detached.balance).isEqualTo(-10);

        assertThatThrownBy(() -> debitWithOneConflict(() -> detached)).hasMessageContaining("that it had not loaded");
        assertThat(state(id)).containsExactly(0, 0, 1);
        debitWithOneConflict(() -> entities.find(Account.class, id));
        assertThat(state(id)).containsExactly(-10, 1, 2);
    }

    private void debitWithOneConflict(Supplier<Account> source) throws Throwable {
        AtomicInteger attempts = new AtomicInteger();
        service.retrying(() -> {
            Account account = source.get();
            account.balance -= 10;
            if (attempts.incrementAndGet() == 1) throw new RetryableException("a conflict", null);
            entities.merge(account);
        });
    }

    @Test
    void requiresNewAndOtherThreadsAreOutside() {
        abortLate(() -> {
            write("aborted");
            service.separate(() -> {
                assertThat(Transaction.current()).isEmpty();
                write("local");
            });
            service.anotherGlobal(() -> write("second global"));
            CompletableFuture.runAsync(() -> write("thread")).join();
            service.local(() -> write("also aborted"));
            Connection connection = DataSourceUtils.getConnection(dataSource);
            assertThat(CompletableFuture.runAsync(() ->
                            assertThatThrownBy(connection::createStatement).isInstanceOf(UsageException.class)))
                    .succeedsWithin(Duration.ofSeconds(30));
        });
        assertThat(log()).containsExactly("local", "second global", "thread");
    }

    @Test
    void statementsAndMetadataDoNotLeadToThePooledConnection() throws Throwable {
        Executable work = () -> {
            write("one");
            Connection connection = DataSourceUtils.getConnection(dataSource);
            try (var rows = jdbc.queryForStream(
                    "SELECT name FROM log", (row, number) -> row.getStatement().getConnection())) {
                assertThat(rows).containsExactly(connection);
            }
            assertThat(connection.getMetaData().getConnection()).isSameAs(connection);
            write("two");
        };
        abortLate(work);
        assertThat(log()).isEmpty();
        service.global(work);
        assertThat(log()).containsExactly("one", "two");
    }

    @Test
    void afterCommitCallbackCanStillLoadAndCannotClaimAnAbort() throws Throwable {
        long id = newAccount();
        factory.getCache().evictAll();
        assertThatThrownBy(() -> service.global(() -> {
                    write("one");
                    Account lazy = entities.getReference(Account.class, id);
                    TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                        @Override
                        public void afterCommit() {
                            Hibernate.initialize(lazy);
                            throw new RetryableException("another transaction", null);
                        }
                    });
                }))
                .hasMessageContaining("has committed")
                .isNotInstanceOf(AbortedException.class);
        assertThat(log()).containsExactly("one");
    }

    @Test
    void readOnlyMethodIsEnlistedAndCannotWrite() throws Throwable {
        service.reading(() ->
                assertThat(jdbc.queryForObject(isEnlistedSql(), Boolean.class)).isTrue());
        service.global(() ->
                assertThat(jdbc.queryForObject(isEnlistedSql(), Boolean.class)).isTrue());
        assertThatThrownBy(() -> service.reading(() -> write("one"))).isInstanceOf(DataAccessException.class);
        assertThatThrownBy(() -> service.reading(() -> jdbc.execute("INSERT INTO log VALUES ('one')")))
                .hasMessageContaining("read-only");
        assertThat(log()).isEmpty();
        for (int count = 0; count < 4; count++) service.local(() -> write("" + System.nanoTime()));
    }

    abstract String isEnlistedSql();

    @Test
    void isolationAndTimeoutApplyAndLeaveThePoolUnchanged() throws Throwable {
        String usual = jdbc.queryForObject(isolationSql(), String.class);
        assertThatThrownBy(() -> service.strict(() -> {
                    assertThat(jdbc.queryForObject(isolationSql(), String.class))
                            .isEqualToIgnoringCase("serializable");
                    write("one");
                    Thread.sleep(1100);
                    write("two");
                }))
                .satisfiesAnyOf(
                        error -> assertThat(error).isInstanceOf(TransactionTimedOutException.class),
                        error -> assertThat(error).hasMessageContaining("deadline"));
        assertThat(log()).isEmpty();
        service.global(() ->
                assertThat(jdbc.queryForObject(isolationSql(), String.class)).isEqualTo(usual));
    }

    @Test
    void retriesOnlyOnRequest() {
        AtomicInteger count = new AtomicInteger();
        Executable conflict = () -> {
            count.incrementAndGet();
            throw new CannotAcquireLockException("a deadlock", new RetryableException("a conflict", null));
        };
        assertThatThrownBy(() -> service.global(conflict)).isInstanceOf(CannotAcquireLockException.class);
        assertThat(count).hasValue(1);
        assertThatThrownBy(() -> service.retrying(conflict)).isInstanceOf(CannotAcquireLockException.class);
        assertThat(count).hasValue(4);
    }

    @Test
    void openInViewSessionTakesPartAndStaysUsable() throws Throwable {
        long id = newAccount();
        try (EntityManager view = factory.createEntityManager()) {
            TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(view));
            String select = "SELECT a FROM account a WHERE id = " + id;
            Account loaded = view.createQuery(select, Account.class).getSingleResult();
            abortLate(() -> loaded.balance = 1);
            Account again = view.createQuery(select, Account.class).getSingleResult();
            assertThat(again.balance).isZero();
            service.global(() -> again.balance = 2);
            assertThat(view.createQuery(select, Account.class).getSingleResult().balance)
                    .isEqualTo(2);
            // The rollback detaches the entity, so a second attempt would succeed without the write.
            assertThatThrownBy(() -> service.retrying(() -> {
                        if (++again.balance == 3) throw new RetryableException("a conflict", null);
                    }))
                    .isInstanceOf(RetryableException.class);
        } finally {
            TransactionSynchronizationManager.unbindResource(factory);
        }
        assertThat(state(id)).containsExactly(2, 1, 2);
    }

    @Test
    @Transactional
    void transactionalTestIsRejectedWithTheRemedy() {
        assertThatThrownBy(() -> service.global(() -> {})).hasMessageContaining("remove @Transactional from the test");
        TestTransaction.end();
    }

    @Test
    void listenerGetsWhatGlobalAndLocalTransactionsPublish() throws Throwable {
        abortLate(() -> outbox.publish(new Event("changes", "k", new Change("aborted"))));
        service.global(() -> outbox.publish(new Event("changes", "k", new Change("ignored"))));
        service.local(() -> outbox.publish(new Event("changes", "k", new Change("applied"))));
        await().atMost(Duration.ofSeconds(30)).until(() -> log().equals(List.of("applied")));
    }

    @Test
    void actuatorShowsTheAgentAndTheTransactions(
            @Autowired @Qualifier("synodHealthIndicator") Object indicator, @Autowired MeterRegistry meters)
            throws Throwable {
        service.global(() -> {});
        // Its type depends on the version of Spring Boot.
        assertThat(ReflectionTestUtils.<Object>invokeMethod(indicator, "health"))
                .hasToString("UP {}");
        assertThat(meters.get("synod.scope")
                        .tags("kind", "initiator", "outcome", "success")
                        .timer()
                        .count())
                .isPositive();
    }
}
