package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;
import static org.junit.jupiter.api.Assumptions.assumeTrue;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.Committed;
import example.synod.RegisteredPool;
import example.synod.RetryableException;
import example.synod.Scope;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.Work;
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

/** Prepares on the application's connection, with each driver and either autocommit mode of the pool. */
@ParameterizedClass
@CsvSource({"postgresql, true", "postgresql, false", "mariadb, true", "mariadb, false", "mysql, true"})
class CommitTest {
    static final String POSTGRES = Databases.postgres("commits");
    static final String MYSQL = Databases.mysql("commits");

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("postgres", POSTGRES).with("mysql", MYSQL);

    final Synod synod = Synod.builder().build();
    final List<Scope.Outcome> outcomes = new ArrayList<>();
    final String database;
    final HikariDataSource original;
    final HikariDataSource observer;
    final RegisteredPool pool;
    final JdbcTemplate jdbc;
    /** Intercepts each script that prepares. */
    MethodInterceptor onPrepare = MethodInvocation::proceed;

    int defaultQueryTimeoutSeconds;

    CommitTest(String driver, boolean autoCommit) {
        database = driver.equals("postgresql") ? "postgres" : "mysql";
        String url = driver.equals("postgresql") ? POSTGRES : MYSQL;
        assumeTrue(url != null, "MYSQL_URL is not set");
        original = Databases.pool(driver, url, 2);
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

    @Test
    void interruptDuringThePrepareDoesNotHideTheCommit() throws SQLException {
        onPrepare = script -> {
            Object result = script.proceed();
            Thread.currentThread().interrupt();
            return result;
        };
        Committed<Transaction> result = synod.transaction(this::write);
        assertThat(Thread.interrupted()).isTrue();
        assertCommitted(result);
    }

    @ParameterizedTest
    @ValueSource(booleans = {false, true})
    void lostPrepareAborts(boolean hasArrived) {
        onPrepare = script -> {
            if (hasArrived) script.proceed();
            throw new SQLException("the connection was lost", "08006");
        };
        assertThatThrownBy(() -> synod.transaction(this::write)).isInstanceOf(RetryableException.class);
        assertThat(outcomes).containsExactly(Scope.Outcome.ABORTED);
        assertThat(rowCount()).isZero();
    }

    @Test
    void interruptedThreadResolvesOnANewConnection() throws SQLException {
        String gtid = synod.transaction(this::write).gtid();
        try (Synod unconnected = Synod.builder().build()) {
            Thread.currentThread().interrupt();
            assertThat(unconnected.resolve(gtid)).isTrue();
        } finally {
            assertThat(Thread.interrupted()).isTrue();
        }
    }

    @Test
    void defaultQueryTimeoutCannotCancelAPrepare() throws SQLException {
        List<Integer> timeouts = new ArrayList<>();
        defaultQueryTimeoutSeconds = 60;
        onPrepare = script -> {
            timeouts.add(((Statement) script.getThis()).getQueryTimeout());
            return script.proceed();
        };
        assertCommitted(synod.transaction(this::write));
        assertThat(timeouts).containsOnly(0);
    }

    @Test
    void sessionSurvivesCommitsAndFailuresUnchanged() throws SQLException {
        Work<?, Exception> failing = () -> {
            write();
            throw new IOException("the work failed");
        };
        String before = session();
        assertCommitted(synod.transaction(this::write));
        assertThatThrownBy(() -> synod.transaction(failing)).isInstanceOf(IOException.class);
        assertThat(session()).isEqualTo(before);
    }

    @Test
    void secondPoolOfADatabaseIsRejected() {
        RegisteredPool second = Synod.register(observer, database);
        Work<?, SQLException> work = () -> {
            write();
            return second.enlist().createStatement();
        };
        assertThatThrownBy(() -> synod.transaction(work)).hasMessageContaining("another connection");
        assertThat(rowCount()).isZero();
    }

    private Transaction write() throws SQLException {
        Transaction transaction = Transaction.current().orElseThrow();
        Scope.current().afterCompletion(outcomes::add);
        pool.enlist().createStatement().executeUpdate("INSERT INTO log VALUES ('work')");
        return transaction;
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
                : "CONNECTION_ID(), @@autocommit, /*M! @@in_transaction, */ @@innodb_lock_wait_timeout";
        return new JdbcTemplate(pool).queryForObject("SELECT concat_ws(' ', " + columns + ")", String.class);
    }

    private <T> T intercepted(Class<T> type, T target) {
        MethodInterceptor interceptor = call -> {
            // On a busy machine, a rollback could exceed its timeout, which closes the connection.
            if (call.getMethod().getName().equals("setNetworkTimeout")) call.getArguments()[1] = 60_000;
            boolean prepares = call.getMethod().getName().equals("execute")
                    && call.getArguments()[0].toString().contains("PREPARE ");
            Object result = prepares ? onPrepare.invoke(call) : call.proceed();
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
