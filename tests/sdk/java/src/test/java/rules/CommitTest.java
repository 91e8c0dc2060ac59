package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import adapter.Operations;
import com.zaxxer.hikari.HikariDataSource;
import example.synod.Committed;
import example.synod.RegisteredPool;
import example.synod.RetryableException;
import example.synod.Scope;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.Work;
import example.synod.junit.SynodExtension;
import example.synod.pool.ConnectionPool;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.jdbc.core.JdbcTemplate;

/** Commits on the application's connection, with each driver and either autocommit mode of the pool. */
@ParameterizedClass
@CsvSource({"postgresql, true", "postgresql, false", "mariadb, true", "mariadb, false", "mysql, true"})
class CommitTest {
    static final String POSTGRES = Databases.create("POSTGRES", "commits");
    static final String MYSQL = Databases.create("MYSQL", "commits");
    /** The id of a one-phase commit is longer. */
    static final int GTID_LENGTH = 36;

    @RegisterExtension
    static SynodExtension dev = new SynodExtension("postgres=" + POSTGRES, "mysql=" + MYSQL);

    final Synod synod = Synod.builder().build();
    final List<Scope.Outcome> outcomes = new ArrayList<>();
    final String database;
    final HikariDataSource original;
    final HikariDataSource observer;
    final RegisteredPool pool;
    final JdbcTemplate jdbc;
    /** Intercepts each script that commits. */
    MethodInterceptor onCommit = MethodInvocation::proceed;

    int defaultQueryTimeoutSeconds;

    CommitTest(String driver, boolean autoCommit) {
        database = driver.equals("postgresql") ? "postgres" : "mysql";
        String url = driver.equals("postgresql") ? POSTGRES : MYSQL;
        original = Operations.pool(driver, url, 2);
        original.setAutoCommit(autoCommit);
        pool = Synod.register(ConnectionPool.of(intercepted(DataSource.class, original), 2), database);
        observer = Databases.pool(url);
        jdbc = new JdbcTemplate(observer);
        jdbc.execute("CREATE TABLE IF NOT EXISTS log (name VARCHAR(50))");
        jdbc.execute("DELETE FROM log");
    }

    @AfterEach
    void close() {
        assertThat(original.getHikariPoolMXBean().getActiveConnections()).isZero();
        synod.close();
        original.close();
        observer.close();
    }

    @ParameterizedTest
    @ValueSource(ints = {1, 2})
    void lostReplyAndInterruptDoNotHideTheCommit(int phases) throws SQLException {
        onCommit = script -> {
            script.proceed();
            Thread.currentThread().interrupt();
            throw new SQLException("the reply was lost", "08006");
        };
        commitIn(phases);
    }

    @Test
    void lostRequestAbortsInOnePhase() {
        loseCommitRequests();
        assertThatThrownBy(() -> commitIn(1)).isInstanceOf(RetryableException.class);
        assertThat(outcomes).containsExactly(Scope.Outcome.ABORTED);
        assertThat(rowCount()).isZero();
    }

    @Test
    void agentFinishesPhaseTwoAfterALostRequest() throws SQLException {
        loseCommitRequests();
        commitIn(2);
    }

    @Test
    void interruptedThreadResolvesOnANewConnection() throws SQLException {
        String gtid = synod.transaction(() -> write(2)).gtid();
        try (Synod unconnected = Synod.builder().build()) {
            Thread.currentThread().interrupt();
            assertThat(unconnected.resolve(gtid)).isTrue();
        } finally {
            assertThat(Thread.interrupted()).isTrue();
        }
    }

    @Test
    void defaultQueryTimeoutCannotCancelACommit() throws SQLException {
        List<Integer> timeouts = new ArrayList<>();
        defaultQueryTimeoutSeconds = 60;
        onCommit = script -> {
            timeouts.add(((Statement) script.getThis()).getQueryTimeout());
            return script.proceed();
        };
        commitIn(1);
        assertThat(timeouts).containsOnly(0);
    }

    @Test
    void sessionSurvivesCommitsAndFailuresUnchanged() {
        Work<?, Exception> failing = () -> {
            write(2);
            throw new IOException("the work failed");
        };
        // On a busy machine, a script can time out, which closes the connection.
        await().pollInSameThread().atMost(Duration.ofSeconds(30)).untilAsserted(() -> {
            String before = session();
            synod.transaction(() -> write(1));
            synod.transaction(() -> write(2));
            assertThatThrownBy(() -> synod.transaction(failing)).isInstanceOf(IOException.class);
            assertThat(session()).isEqualTo(before);
        });
    }

    @Test
    void secondPoolOfADatabaseIsRejected() {
        RegisteredPool second = Synod.register(observer, database);
        Work<?, SQLException> work = () -> {
            write(1);
            return second.enlist().createStatement();
        };
        assertThatThrownBy(() -> synod.transaction(work)).hasMessageContaining("another connection");
        assertThat(rowCount()).isZero();
    }

    /** Commits and checks a transaction. On a busy machine, it can be too slow for one phase, and is then repeated. */
    private void commitIn(int phases) throws SQLException {
        for (int attempt = 0; attempt < 20; attempt++) {
            Committed<Transaction> result = synod.transaction(() -> write(phases));
            Thread.interrupted();
            assertCommitted(result);
            int phasesTaken = result.gtid().length() == GTID_LENGTH ? 2 : 1;
            if (phasesTaken == phases) return;
            outcomes.clear();
            jdbc.execute("DELETE FROM log");
        }
        throw new AssertionError("no transaction has committed in " + phases + " phases");
    }

    private Transaction write(int phases) throws SQLException {
        Transaction transaction = Transaction.current().orElseThrow();
        if (phases == 2) transaction.gtid();
        Scope.current().afterCompletion(outcomes::add);
        pool.enlist().createStatement().executeUpdate("INSERT INTO log VALUES ('work')");
        return transaction;
    }

    private void loseCommitRequests() {
        onCommit = script -> {
            throw new SQLException("the request was lost", "08006");
        };
    }

    private void assertCommitted(Committed<Transaction> result) {
        assertThat(outcomes).containsExactly(Scope.Outcome.COMMITTED);
        assertThat(result.value().gtid()).isEqualTo(result.gtid());
        if (!result.visible()) await().atMost(Duration.ofSeconds(30)).until(() -> rowCount() > 0);
        assertThat(rowCount()).isOne();
        assertThat(synod.resolve(result.gtid())).isTrue();
    }

    private int rowCount() {
        return jdbc.queryForObject("SELECT count(*) FROM log", Integer.class);
    }

    /** HikariCP gives a thread the connection that it has used last. */
    private String session() {
        String columns = database.equals("postgres")
                ? "pg_backend_pid(), current_setting('transaction_read_only'), current_setting('lock_timeout')"
                : "CONNECTION_ID(), @@autocommit, @@in_transaction, @@innodb_lock_wait_timeout";
        return new JdbcTemplate(pool).queryForObject("SELECT concat_ws(' ', " + columns + ")", String.class);
    }

    private <T> T intercepted(Class<T> type, T target) {
        MethodInterceptor interceptor = call -> {
            boolean commits = call.getMethod().getName().equals("execute")
                    && call.getArguments()[0].toString().contains("COMMIT");
            Object result = commits ? onCommit.invoke(call) : call.proceed();
            if (result instanceof Connection connection) return intercepted(Connection.class, connection);
            if (!(result instanceof Statement statement)) return result;
            statement.setQueryTimeout(defaultQueryTimeoutSeconds);
            return intercepted(Statement.class, statement);
        };
        ProxyFactory factory = new ProxyFactory(type, interceptor);
        factory.setTarget(target);
        return type.cast(factory.getProxy());
    }
}
