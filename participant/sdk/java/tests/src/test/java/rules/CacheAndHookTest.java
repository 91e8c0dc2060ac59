package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;

import example.synod.AbortedException;
import example.synod.AfterCommitException;
import example.synod.JoinMode;
import example.synod.Scope;
import example.synod.Synod;
import example.synod.Work;
import example.synod.spring.SynodTransactional;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.function.IntConsumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.cache.CacheManager;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.CachePut;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.cache.concurrent.ConcurrentMapCacheManager;
import org.springframework.context.ApplicationEventPublisher;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Spring's caches and hooks never contradict the outcome. */
@SpringBootTest(
        classes = CacheAndHookTest.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.NONE,
        properties = "logging.level.root=warn")
class CacheAndHookTest {
    static final String URL = Databases.postgres("caches");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @Autowired
    Synod synod;

    @Autowired
    Prices prices;

    @Autowired
    Receipts receipts;

    @EnableCaching(proxyTargetClass = true)
    @EnableAutoConfiguration
    @Import({Prices.class, Receipts.class})
    static class Application {
        @Bean
        DataSource dataSource() {
            return Databases.pool(URL);
        }

        @Bean
        JdbcTemplate jdbc(DataSource dataSource) {
            return new JdbcTemplate(dataSource);
        }

        @Bean
        CacheManager caches() {
            return new ConcurrentMapCacheManager();
        }
    }

    static class Prices {
        @Autowired
        JdbcTemplate jdbc;

        @Cacheable(cacheNames = "prices", key = "'bolt'")
        public int get() {
            return jdbc.queryForObject("SELECT cents FROM price", Integer.class);
        }

        @Cacheable(cacheNames = "prices", key = "'bolt'", sync = true, cacheManager = "caches")
        public int getSynchronized() {
            return get();
        }

        public int update(int cents) {
            jdbc.update("UPDATE price SET cents = ?", cents);
            return cents;
        }

        @CachePut(cacheNames = "prices", key = "'bolt'")
        public int updateAndPut(int cents) {
            return update(cents);
        }

        @CacheEvict(cacheNames = "prices", key = "'bolt'")
        public void updateAndEvict(int cents) {
            update(cents);
        }

        @CacheEvict(cacheNames = "prices", allEntries = true, beforeInvocation = true)
        public void updateAndClear(int cents) {
            update(cents);
        }

        /** The cache's advice runs after the commit of {@code @Transactional}. */
        @SynodTransactional
        @Transactional
        @CachePut(cacheNames = "prices", key = "#result.missing")
        public int updateWithFailingAdvice(int cents) {
            return update(cents);
        }
    }

    record Sale() {}

    static class Receipts {
        final List<Sale> sent = new ArrayList<>();

        @TransactionalEventListener(fallbackExecution = true)
        void send(Sale sale) {
            sent.add(sale);
        }
    }

    @BeforeEach
    void reset(@Autowired JdbcTemplate jdbc) {
        jdbc.execute("CREATE TABLE IF NOT EXISTS price AS SELECT 1 AS cents");
        prices.updateAndClear(1);
    }

    @Test
    void cacheKeepsNothingFromAnAbort() {
        for (IntConsumer update : updates()) {
            assertThatThrownBy(() -> synod.transaction(() -> {
                        update.accept(2);
                        assertThat(List.of(prices.get(), prices.getSynchronized()))
                                .containsOnly(2);
                        throw new IOException();
                    }))
                    .isInstanceOf(IOException.class);
            assertThat(prices.get()).isOne();
        }
    }

    @Test
    void otherRequestsSeeAnUpdateOnlyAfterItsCommit() {
        for (IntConsumer update : updates()) {
            int before = prices.get();
            synod.transaction(() -> {
                update.accept(before + 1);
                assertThat(CompletableFuture.supplyAsync(prices::get).join()).isEqualTo(before);
                return null;
            });
            assertThat(prices.get()).isEqualTo(before + 1);
        }
    }

    @Test
    void calleeEvictsAgainAfterItsCommit() {
        assertThat(Callees.joinAndCommit(synod, prices::get)).isNull();
        for (IntConsumer update : updates()) {
            int before = prices.get();
            synod.transaction(() -> {
                Callees.call(synod, JoinMode.REQUIRED, () -> update.accept(before + 1));
                return assertThat(synod.outside(prices::get)).isEqualTo(before);
            });
            // This waits for the eviction.
            synod.close();
            assertThat(prices.get()).isEqualTo(before + 1);
        }
    }

    @Test
    void callbackOfACalleeGetsTheOutcomeAndKeepsItsResource(@Autowired TransactionTemplate local) {
        List<List<Object>> seen = new CopyOnWriteArrayList<>();
        var callback = new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                seen.add(List.of(status, TransactionSynchronizationManager.unbindResource(this)));
            }
        };
        Runnable work = () -> {
            local.executeWithoutResult(status -> {
                TransactionSynchronizationManager.bindResource(callback, "resource");
                TransactionSynchronizationManager.registerSynchronization(callback);
                prices.update(2);
            });
            assertThat(TransactionSynchronizationManager.getResourceMap()).isEmpty();
        };
        assertThatThrownBy(() -> synod.transaction(() -> {
                    Callees.call(synod, JoinMode.REQUIRED, work);
                    throw new IOException();
                }))
                .isInstanceOf(IOException.class);
        synod.close();
        assertThat(Callees.joinAndCommit(synod, work)).isNull();
        synod.close();
        assertThat(seen)
                .containsExactly(
                        List.of(TransactionSynchronization.STATUS_ROLLED_BACK, "resource"),
                        List.of(TransactionSynchronization.STATUS_COMMITTED, "resource"));
    }

    @Test
    void cacheWorksAsBeforeOutsideAScope() {
        prices.updateAndPut(2);
        prices.update(3);
        assertThat(prices.get()).isEqualTo(2);
        assertThat(synod.transaction(() -> synod.outside(prices::get)).value()).isEqualTo(2);
    }

    @Test
    void adviceThatFailsAfterTheCommitDoesNotLookLikeAnAbort() {
        Throwable error = catchThrowable(() -> prices.updateWithFailingAdvice(2));
        assertThat(prices.get()).isEqualTo(2);
        assertThat(error).isInstanceOf(AfterCommitException.class);
    }

    @Test
    void outcomeOfAnInnerTransactionIsNotReportedAsTheOuterOnes() {
        Work<Void, RuntimeException> inner = () -> {
            Scope.current().afterCompletion(outcome -> {
                throw new IllegalStateException("a hook");
            });
            return null;
        };
        Throwable error = catchThrowable(() -> synod.transaction(() -> {
            prices.update(2);
            return synod.outside(() -> synod.transaction(inner));
        }));
        assertThat(prices.get()).isOne();
        assertThat(error).isInstanceOf(AbortedException.class).hasCauseInstanceOf(AfterCommitException.class);
    }

    @Test
    void transactionalListenerNeverRunsBeforeTheOutcome(@Autowired ApplicationEventPublisher events) {
        assertThatThrownBy(() -> synod.transaction(() -> {
                    events.publishEvent(new Sale());
                    return null;
                }))
                .hasMessageContainingAll("Receipts.send", "@Transactional");
        assertThat(receipts.sent).isEmpty();
        events.publishEvent(new Sale());
        assertThat(receipts.sent).hasSize(1);
    }

    private List<IntConsumer> updates() {
        return List.of(prices::updateAndPut, prices::updateAndEvict, prices::updateAndClear);
    }
}
