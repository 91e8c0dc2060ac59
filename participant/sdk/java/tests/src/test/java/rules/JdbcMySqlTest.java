package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatNoException;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import example.synod.RegisteredPool;
import example.synod.Synod;
import java.io.IOException;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.jdbc.support.JdbcUtils;

@NeedsMySql
class JdbcMySqlTest extends JdbcRules {
    static final String URL = Databases.mysql("jdbc");

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("mysql", URL);

    JdbcMySqlTest() {
        super("mysql", URL);
    }

    @Override
    String createSchema() {
        return Databases.mysql("tenant").replaceFirst(".*/", "");
    }

    @ParameterizedTest
    @ValueSource(strings = {"nothing", "statement", "rows"})
    void unreadErrorOfAStreamingProcedureAborts(String closed) throws IOException {
        jdbc.execute("""
                CREATE PROCEDURE IF NOT EXISTS write_twice(second VARCHAR(50))
                BEGIN INSERT INTO log VALUES ('a'); SELECT 1; INSERT INTO log VALUES (second); END""");
        try (RegisteredPool mysql = Synod.register(Databases.pool("mysql", URL, 2), database)) {
            assertThatThrownBy(() -> synod.transaction(() -> stream(mysql, "CALL write_twice('a')", closed)))
                    .hasMessageContaining("Duplicate entry");
            assertThat(log()).isEmpty();
            assertThatNoException()
                    .isThrownBy(() -> synod.transaction(() -> stream(mysql, "CALL write_twice('b')", "statement")));
            assertThat(log()).containsExactly("a", "b");
        }
    }

    private static Void stream(RegisteredPool pool, String sql, String closed) throws SQLException {
        PreparedStatement statement = pool.enlist().prepareStatement(sql);
        statement.setFetchSize(Integer.MIN_VALUE);
        statement.execute();
        // As in JdbcTemplate, these ignore errors.
        if (closed.equals("statement")) JdbcUtils.closeStatement(statement);
        if (closed.equals("rows")) JdbcUtils.closeResultSet(statement.getResultSet());
        return null;
    }

    @Test
    void transactionReplayIsRejected() {
        RegisteredPool replaying = registerUnpooled("&transactionReplay=true");
        assertRejected("transactionReplay", () -> write(replaying.enlist(), "replayed"));
    }

    @Test
    void errorAfterTheFirstResultOfAProcedureAborts() {
        jdbc.execute("CREATE PROCEDURE half() "
                + "BEGIN INSERT INTO log VALUES ('half'); SELECT 1; SIGNAL SQLSTATE '45000'; END");
        assertThatThrownBy(() ->
                        synod.transaction(() -> pool.enlist().createStatement().execute("CALL half()")))
                .isInstanceOf(SQLException.class);
        assertThat(log()).isEmpty();
    }
}
