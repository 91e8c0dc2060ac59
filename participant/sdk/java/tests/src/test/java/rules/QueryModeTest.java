package rules;

import static org.assertj.core.api.Assertions.assertThat;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.Committed;
import example.synod.RegisteredPool;
import example.synod.Synod;
import java.sql.Connection;
import java.sql.SQLException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.postgresql.PGConnection;
import org.postgresql.jdbc.PreferQueryMode;
import org.springframework.jdbc.core.JdbcTemplate;

/** How pgjdbc sends the agent's scripts. */
class QueryModeTest {
    static final String URL = Databases.postgres("query_mode");

    @RegisterExtension
    static TestAgent agent = new TestAgent().with("postgres", URL);

    @Test
    void eachScriptIsOneQueryAndTheWorkKeepsTheDriversMode() throws SQLException {
        try (Synod synod = Synod.builder().build();
                HikariDataSource original = Databases.pool(URL);
                HikariDataSource observer = Databases.pool(URL)) {
            RegisteredPool pool = Synod.register(original);
            Committed<Integer> pid = synod.transaction(() -> {
                try (Connection connection = pool.enlist()) {
                    PGConnection driver = connection.unwrap(PGConnection.class);
                    assertThat(driver.getPreferQueryMode()).isEqualTo(PreferQueryMode.EXTENDED);
                    assertThat(latestQuery(observer, driver.getBackendPID()))
                            .contains("SET TRANSACTION READ WRITE", "DECLARE");
                    return driver.getBackendPID();
                }
            });
            assertThat(latestQuery(observer, pid.value())).contains("PREPARE TRANSACTION", "AS receipt");
        }
    }

    private static String latestQuery(HikariDataSource observer, int pid) {
        String select = "SELECT query FROM pg_stat_activity WHERE pid = ?";
        return new JdbcTemplate(observer).queryForObject(select, String.class, pid);
    }
}
