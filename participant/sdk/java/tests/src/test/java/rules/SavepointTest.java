package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.catchThrowable;

import com.fasterxml.jackson.databind.JsonNode;
import example.synod.AbortedException;
import example.synod.RegisteredPool;
import example.synod.Step;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.Work;
import java.io.IOException;
import java.net.ConnectException;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import javax.sql.DataSource;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** A savepoint's rollback is never partial, and a lock precedes the reads that it protects. */
class SavepointTest {
    static final String URL_A = Databases.postgres("savepoints_a");
    static final String URL_B = Databases.postgres("savepoints_b");

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("a", URL_A).with("b", URL_B);

    private final RegisteredPool a = Synod.register(Databases.pool(URL_A), "a");
    private final RegisteredPool b = Synod.register(Databases.pool(URL_B), "b");
    private AgentProxy proxy;
    private Synod synod;

    @BeforeEach
    void start() throws IOException {
        proxy = new AgentProxy(agent.socket());
        synod = Synod.builder().agent(proxy.address()).build();
        new JdbcTemplate(b).execute("CREATE TABLE IF NOT EXISTS numbers (n INT)");
    }

    @AfterEach
    void stop() throws IOException {
        synod.close();
        proxy.close();
        a.close();
        b.close();
    }

    @Test
    void callsStepsAndOtherDatabasesAreReported() {
        var step = synod.step("charge", String.class, Void.class, new Step<>() {
            @Override
            public Void onTry(Context step, String input) {
                return null;
            }

            @Override
            public void onCancel(Context step, String input) {}

            @Override
            public DataSource database() {
                return a;
            }
        });
        JsonNode undone = undoneAfter(() -> rollBack(a.enlist(), () -> {
            Connection connection = a.enlist();
            Savepoint released = connection.setSavepoint();
            call(Transaction.current().orElseThrow());
            connection.releaseSavepoint(released);
            step.run("card");
            return b.enlist().prepareStatement("INSERT INTO numbers VALUES (1)").execute();
        }));
        assertThat(undone.path("calls")).hasSize(1);
        assertThat(undone.path("steps")).hasSize(1);
        assertThat(undone.path("databases")).hasToString("[\"b\"]");
    }

    @Test
    void savepointInSqlCountsToo() {
        JsonNode undone = undoneAfter(() -> {
            execute(a.enlist(), "SAVEPOINT gift");
            execute(b.enlist(), "INSERT INTO numbers VALUES (1)");
            return execute(a.enlist(), "ROLLBACK TO SAVEPOINT gift");
        });
        assertThat(undone).hasToString("{\"databases\":[\"b\"]}");
    }

    @Test
    void readsUndoneWritesAndOtherThreadsAreNotReported() {
        JsonNode undone = undoneAfter(() -> {
            Transaction transaction = Transaction.current().orElseThrow();
            Connection second = b.enlist();
            call(transaction);
            rollBack(a.enlist(), () -> {
                CompletableFuture.runAsync(() -> call(transaction)).join();
                execute(second, "SELECT count(*) FROM numbers WHERE 'update' IN ('insert')");
                return rollBack(second, () -> execute(second, "INSERT INTO numbers VALUES (1)"));
            });
            return execute(second, "INSERT INTO numbers VALUES (2)");
        });
        assertThat(undone.isMissingNode()).isTrue();
    }

    @Test
    void nestedTransactionDropsItsHooksAndCallbacks() {
        List<String> events = new ArrayList<>();
        Boot.with("")
                .withPropertyValues("synod.databases.dataSource=a")
                .withBean("dataSource", DataSource.class, () -> Databases.pool(URL_A))
                .run(context -> {
                    var nested = new TransactionTemplate(context.getBean(PlatformTransactionManager.class));
                    nested.setPropagationBehavior(TransactionDefinition.PROPAGATION_NESTED);
                    Work<Void, RuntimeException> work = () -> nested.execute(outer -> {
                        nested.executeWithoutResult(status -> addHooks("kept", events));
                        nested.executeWithoutResult(status -> {
                            addHooks("dropped", events);
                            status.setRollbackOnly();
                        });
                        return null;
                    });
                    context.getBean(Synod.class).transaction(work);
                });
        assertThat(events).containsExactly("dropped rolled back", "kept hook", "kept committed");
    }

    @Test
    void lockReportsWhetherEachBranchHasRunAStatement() {
        undoneAfter(() -> {
            a.enlist().createStatement();
            execute(b.enlist(), "SELECT 1");
            return Transaction.current().orElseThrow().lock("billing");
        });
        JsonNode branches = proxy.requests("lock").get(0).path("branches");
        assertThat(branches.at("/a/has_statements")).hasToString("false");
        assertThat(branches.at("/b/has_statements")).hasToString("true");
    }

    private static void addHooks(String name, List<String> events) {
        Transaction.current().orElseThrow().afterCommit(() -> events.add(name + " hook"));
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                events.add(name + (status == STATUS_COMMITTED ? " committed" : " rolled back"));
            }
        });
    }

    /** Returns the field {@code undone} of the request {@code end}, whatever the agent makes of it. */
    private JsonNode undoneAfter(Work<?, SQLException> work) {
        Throwable error = catchThrowable(() -> synod.transaction(work));
        if (error != null) assertThat(error).isInstanceOf(AbortedException.class);
        JsonNode end = proxy.requests("end").get(0);
        assertThat(end.has("error")).as("%s", error).isFalse();
        return end.path("undone");
    }

    /** Makes a call that gets no response, and discards it. */
    private static void call(Transaction transaction) {
        var call = transaction.beginCall("POST", "http://inventory/");
        call.fail(new ConnectException(), true, null);
        transaction.discard(call.id());
    }

    private static Void rollBack(Connection connection, Work<?, SQLException> work) throws SQLException {
        Savepoint savepoint = connection.setSavepoint();
        work.run();
        connection.rollback(savepoint);
        return null;
    }

    private static boolean execute(Connection connection, String sql) throws SQLException {
        return connection.createStatement().execute(sql);
    }
}
