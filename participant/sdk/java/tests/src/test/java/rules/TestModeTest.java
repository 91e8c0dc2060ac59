package rules;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.junit.jupiter.api.Assertions.assertTimeoutPreemptively;
import static org.mockito.Mockito.RETURNS_MOCKS;
import static org.mockito.Mockito.mock;
import static org.mockito.Mockito.verify;
import static org.mockito.Mockito.verifyNoMoreInteractions;
import static org.mockito.Mockito.when;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.Event;
import example.synod.RegisteredPool;
import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.Work;
import example.synod.spring.Outbox;
import example.synod.spring.SynodAutoConfiguration;
import example.synod.testing.TestMode;
import example.synod.testing.TestModeExtension;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import javax.sql.DataSource;
import org.h2.jdbcx.JdbcDataSource;
import org.junit.jupiter.api.Nested;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.jdbc.core.JdbcTemplate;

/** How the test mode is turned on, and how it treats plain JDBC and mocks. */
class TestModeTest {
    final Synod synod = Synod.builder().agent("unix:///nonexistent").build();
    final ApplicationContextRunner runner = new ApplicationContextRunner()
            .withConfiguration(AutoConfigurations.of(SynodAutoConfiguration.class))
            .withPropertyValues("synod.agent=unix:///nonexistent");

    @Test
    void isOnOnlyBetweenStartAndClose() {
        TestMode mode = TestMode.start();
        try (mode) {
            synod.ping();
            assertThatThrownBy(TestMode::start).hasMessageContaining("on already");
        }
        assertThatThrownBy(synod::ping).hasMessageContaining("cannot reach the agent");
        assertThatThrownBy(mode::abortNextCommit).hasMessageContaining("is closed");
        assertThatThrownBy(() -> Synod.register(mock(DataSource.class))).hasMessageContaining("does not know");
    }

    /** With {@code spring.main.sources}, a property can make any class a bean. */
    @Test
    void classPathAndBeansDoNotTurnItOn() {
        runner.withBean(TestMode.class)
                .withBean(TestModeExtension.class)
                .run(context -> assertThatThrownBy(context.getBean(Synod.class)::ping)
                        .hasMessageContaining("cannot reach the agent"));
    }

    @Nested
    @ExtendWith(TestModeExtension.class)
    class WithTheExtension {
        final RegisteredPool pool;
        final JdbcTemplate jdbc;

        WithTheExtension() {
            JdbcDataSource h2 = new JdbcDataSource();
            h2.setURL("jdbc:h2:mem:" + UUID.randomUUID() + ";DB_CLOSE_DELAY=-1");
            pool = Synod.register(h2);
            jdbc = new JdbcTemplate(pool);
            jdbc.execute("CREATE TABLE log (name VARCHAR(50))");
        }

        /** Writes and publishes in one transaction that commits, and in one that aborts. */
        void commitAndAbort() throws SQLException {
            synod.transaction(() -> write(pool.enlist(), "committed"));
            assertThatThrownBy(() -> synod.transaction(() -> {
                        write(pool.enlist(), "aborted");
                        throw new IOException();
                    }))
                    .isInstanceOf(IOException.class);
        }

        Void write(Connection connection, String name) throws SQLException {
            connection.createStatement().execute("INSERT INTO log VALUES ('" + name + "')");
            synod.publish(connection, new Event("entries", null, name));
            return null;
        }

        List<String> log() {
            return jdbc.queryForList("SELECT name FROM log ORDER BY name", String.class);
        }

        @Test
        void scopeIsALocalTransactionAndTheGuardsStayOn(TestMode mode) throws SQLException {
            commitAndAbort();
            assertThat(log()).containsExactly("committed");
            assertThat(mode.published()).map(Event::body).containsExactly("committed");
            assertThatThrownBy(() -> synod.transaction(this::log)).hasMessageContaining("call enlist");
        }

        @Test
        void transactionalHandlerIsAnInitiatorThatIsNotRepeated(TestMode mode) {
            List<Transaction> transactions = new ArrayList<>();
            synod.consume("expired", pool, 1, null, true, message -> {
                Transaction transaction = Transaction.current().orElseThrow();
                transactions.add(transaction);
                transaction.lock("one");
                write(pool.enlist(), new String(message.body(), UTF_8));
            });
            mode.abortNextCommit();
            assertThatThrownBy(() -> mode.consume(synod, new Event("expired", null, "aborted")))
                    .isInstanceOf(RetryableException.class);
            mode.consume(synod, new Event("expired", null, "committed"));
            assertThat(log()).containsExactly("committed");
            assertThat(transactions)
                    .map(Transaction::outcome)
                    .containsExactly(Transaction.Outcome.ABORTED, Transaction.Outcome.COMMITTED);
        }

        @Test
        void plainHandlerThatBeginsATransactionIsToldTheOption(TestMode mode) {
            synod.consume("plain", pool, 1, message -> synod.transaction(() -> null));
            assertThatThrownBy(() -> mode.consume(synod, new Event("plain", null, "")))
                    .hasMessageContaining("transactional = true");
        }

        @Test
        void batchIsConsumedInOneLocalTransaction(TestMode mode) {
            synod.consume("singles", pool, 1, message -> {});
            synod.consumeBatch("batches", pool, 1, messages -> {
                for (var message : messages) {
                    if (message.body().length == 0) throw new IOException("empty");
                    write(pool.enlist(), new String(message.body(), UTF_8));
                }
            });
            Event first = new Event("batches", null, "first");
            mode.consumeBatch(synod, List.of(first, new Event("batches", null, "second")));
            assertThatThrownBy(() -> mode.consumeBatch(synod, List.of(first, new Event("batches", null, ""))))
                    .hasMessage("empty");
            assertThat(log()).containsExactly("first", "second");

            Event single = new Event("singles", null, "");
            assertThatThrownBy(() -> mode.consumeBatch(synod, List.of(first, single)))
                    .hasMessageContaining("exactly one topic");
            assertThatThrownBy(() -> mode.consumeBatch(synod, List.of(single, single)))
                    .hasMessageContaining("one message at a time");
        }

        @Test
        void messageOutsideAScopeFollowsItsLocalTransaction(TestMode mode) throws SQLException {
            try (Connection connection = pool.getConnection()) {
                write(connection, "auto-commit");
                connection.setAutoCommit(false);
                write(connection, "committed");
                connection.commit();
                write(connection, "rolled back");
                connection.rollback();
                write(connection, "left open");
            }
            assertThat(mode.published()).map(Event::body).containsExactly("auto-commit", "committed");
        }

        @Test
        void redirectMakesScopesSavepoints(TestMode mode) throws SQLException {
            try (Connection test = pool.getConnection()) {
                assertThatThrownBy(() -> mode.redirect(test)).hasMessageContaining("setAutoCommit(false)");
                test.setAutoCommit(false);
                mode.redirect(test);
                write(test, "before");
                commitAndAbort();
                assertThat(log()).containsExactly("before", "committed");
                test.rollback();
            }
            assertThat(log()).isEmpty();
            assertThat(mode.published()).isEmpty();
        }

        @Test
        void mockedPoolIsPassedThrough(TestMode mode) throws SQLException {
            DataSource source = mock(DataSource.class);
            Connection connection = mock(Connection.class);
            when(source.getConnection()).thenReturn(connection);
            RegisteredPool mocked = Synod.register(source);
            Work<Void, SQLException> work = () -> {
                mocked.enlist().prepareStatement("SELECT 1");
                synod.publish(mocked.enlist(), new Event("entries", null, "mocked"));
                return null;
            };
            synod.consume("orders", mocked, 1, message -> work.run());
            mode.consume(synod, new Event("orders", null, ""));
            mode.abortNextCommit();
            assertThatThrownBy(() -> synod.transaction(mocked::getConnection)).hasMessageContaining("made this commit");

            assertThat(mode.published()).map(Event::body).containsExactly("mocked");
            verify(connection).prepareStatement("SELECT 1");
            verifyNoMoreInteractions(connection);
        }

        @Test
        void outboxAcceptsAMockedPool(TestMode mode) {
            var outbox = new Outbox(synod, mock(DataSource.class, RETURNS_MOCKS));
            synod.transaction(() -> {
                outbox.publish(new Event("entries", null, "mocked"));
                return null;
            });
            assertThat(mode.published()).map(Event::body).containsExactly("mocked");
        }

        /** Each connection to SQLite's {@code :memory:} has its own database. */
        @Test
        void poolOfOneConnectionIsAccepted(TestMode mode) throws SQLException {
            try (HikariDataSource sqlite = new HikariDataSource()) {
                sqlite.setJdbcUrl("jdbc:sqlite::memory:");
                sqlite.setMaximumPoolSize(1);
                RegisteredPool single = Synod.register(sqlite);
                new JdbcTemplate(single).execute("CREATE TABLE log (name VARCHAR(50))");
                synod.consume("entries", single, 1, message -> write(single.enlist(), "consumed"));
                synod.transaction(() -> write(single.enlist(), "committed"));
                mode.consume(synod, mode.published().get(0));
                assertThat(mode.published()).map(Event::body).containsExactly("committed", "consumed");
            }
        }

        /** With an agent, the second visit fails at once. */
        @Test
        void scopeThatWaitsForItsCallersLockFails() throws IOException {
            try (RegisteredPool postgres = Synod.register(Databases.pool(Databases.postgres("blocked")))) {
                Work<Boolean, SQLException> lock =
                        () -> postgres.enlist().createStatement().execute("SELECT pg_advisory_xact_lock(1)");
                var options = TransactionOptions.DEFAULTS.withDeadline(Duration.ofMillis(300));
                Work<Throwable, SQLException> caller = () -> {
                    lock.run();
                    return synod.outside(() -> catchThrowable(() -> synod.transaction(options, lock)));
                };
                var result = assertTimeoutPreemptively(Duration.ofSeconds(30), () -> synod.transaction(caller));
                assertThat(result.value()).hasMessageContaining("the deadline expired");
            }
        }

        @Test
        void starterAcceptsMockedBeans() {
            DataSource source = mock(DataSource.class);
            // This is how @MockitoBean adds a mock, which therefore gets no proxy.
            runner.withInitializer(context -> context.getBeanFactory()
                            .registerSingleton("service", mock(ConfigurationTest.Service.class)))
                    .withBean(DataSource.class, () -> source)
                    .run(context -> {
                        assertThat(context.getBean(DataSource.class)).isSameAs(source);
                        assertThat(context.getBean(Synod.class)
                                        .transaction(() -> 1)
                                        .value())
                                .isOne();
                    });
        }
    }
}
