package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.UsageException;
import example.synod.spring.SynodTransactional;
import java.sql.Connection;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.assertj.core.api.ThrowableAssert.ThrowingCallable;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.EnumSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.Order;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.Async;
import org.springframework.scheduling.annotation.EnableAsync;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** The callbacks of a local transaction may begin a global one once the local one has ended. */
@SpringBootTest(
        classes = LocalCallbacksRules.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.NONE,
        properties = "logging.level.root=warn")
@DirtiesContext
abstract class LocalCallbacksRules {
    static final String URL = Databases.postgres("local_callbacks");

    @Autowired
    Synod synod;

    @Autowired
    Service service;

    @Autowired
    JdbcTemplate db;

    @Autowired
    TransactionTemplate local;

    @Autowired
    ApplicationEventPublisher events;

    enum Callback {
        LISTENER,
        AFTER_COMMIT,
        AFTER_COMPLETION,
        AFTER_ROLLBACK
    }

    @EnableAutoConfiguration
    @EnableAsync
    @Import(Service.class)
    static class Application {
        @Bean
        DataSource dataSource() {
            return Databases.pool("postgresql", URL, 5);
        }
    }

    record Placed(Runnable hook) {}

    static class Service {
        @SynodTransactional(maxAttempts = 2)
        void global(Runnable work) {
            work.run();
        }

        @SynodTransactional
        @Transactional
        void globalAndLocal(Runnable work) {
            work.run();
        }

        @Transactional(propagation = Propagation.REQUIRES_NEW)
        void separate(Runnable work) {
            work.run();
        }

        @Async
        CompletableFuture<Void> async(Runnable work) {
            work.run();
            return CompletableFuture.completedFuture(null);
        }

        @TransactionalEventListener
        @Order(Ordered.HIGHEST_PRECEDENCE)
        void onPlaced(Placed event) {
            event.hook.run();
        }
    }

    /** Writes in the way that is usual with the transaction manager. */
    abstract void insert(int number);

    abstract List<Integer> rows();

    @ParameterizedTest
    @EnumSource
    void scopeInACallbackWritesInItsBranch(Callback callback) {
        runIn(callback, () -> {
            // This reads on the connection of the transaction that has ended.
            rows();
            service.global(() -> insert(2));
            service.globalAndLocal(() -> insert(3));
            synod.transaction(() -> {
                insert(4);
                return null;
            });
            Runnable failing = () -> {
                insert(5);
                throw new IllegalStateException("declined");
            };
            assertThat(catchThrowable(() -> service.global(failing))).hasMessage("declined");
            assertThat(catchThrowable(() -> service.globalAndLocal(failing))).hasMessage("declined");
        });
        assertThat(rows()).isEqualTo(callback == Callback.AFTER_ROLLBACK ? List.of(2, 3, 4) : List.of(1, 2, 3, 4));
        local.executeWithoutResult(status -> assertEnclosed());
    }

    @Test
    void scopeInACallbackIsRetried() {
        var attempts = new AtomicInteger(1);
        runIn(
                Callback.LISTENER,
                () -> service.global(() -> {
                    insert(attempts.incrementAndGet());
                    if (attempts.get() == 2) throw new RetryableException("a conflict", null);
                }));
        assertThat(rows()).containsExactly(1, 3);
    }

    @Test
    void taskOfACallbackMayBeginAScope() {
        runIn(Callback.LISTENER, () -> {
            rows();
            service.async(() -> service.global(() -> insert(2))).join();
        });
        assertThat(rows()).containsExactly(1, 2);
    }

    @Test
    void noScopeBeginsInALocalTransactionOfTheCallback() {
        runIn(Callback.AFTER_COMMIT, () -> {
            local.executeWithoutResult(status -> assertEnclosed());
            service.separate(this::assertEnclosed);
            try (Connection connection = db.getDataSource().getConnection()) {
                connection.setAutoCommit(false);
                assertEnclosed();
            }
            service.global(() -> insert(2));
        });
        assertThat(rows()).containsExactly(1, 2);
    }

    @Test
    void noScopeBeginsInACallbackThatPrecedesTheCommit() {
        List<Throwable> errors = new ArrayList<>();
        local.executeWithoutResult(status -> register(new TransactionSynchronization() {
            @Override
            public void beforeCompletion() {
                errors.add(catchThrowable(() -> service.global(() -> {})));
            }
        }));
        assertThat(errors).singleElement().isInstanceOf(UsageException.class);
    }

    /** Inserts 1 in a local transaction, and runs the work in its callback. Spring would only log the work's error. */
    private void runIn(Callback callback, ThrowingCallable work) {
        List<Throwable> errors = new ArrayList<>();
        Runnable hook = () -> errors.add(catchThrowable(work));
        local.executeWithoutResult(status -> {
            insert(1);
            if (callback == Callback.LISTENER) events.publishEvent(new Placed(hook));
            if (callback == Callback.AFTER_ROLLBACK) status.setRollbackOnly();
            register(new TransactionSynchronization() {
                @Override
                public void afterCommit() {
                    if (callback == Callback.AFTER_COMMIT) hook.run();
                }

                @Override
                public void afterCompletion(int outcome) {
                    if (callback == Callback.AFTER_COMPLETION || callback == Callback.AFTER_ROLLBACK) hook.run();
                }
            });
        });
        assertThat(errors).singleElement().isNull();
    }

    private static void register(TransactionSynchronization synchronization) {
        TransactionSynchronizationManager.registerSynchronization(synchronization);
    }

    private void assertEnclosed() {
        assertThat(catchThrowable(() -> service.global(() -> {})))
                .isInstanceOf(UsageException.class)
                .hasMessageContaining("cannot begin inside a local one");
    }
}
