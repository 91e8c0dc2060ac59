package rules;

import java.util.List;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.extension.RegisterExtension;

class LocalCallbacksJdbcTest extends LocalCallbacksRules {
    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @BeforeEach
    void reset() {
        db.execute("DROP TABLE IF EXISTS numbers; CREATE TABLE numbers (n INT)");
    }

    @Override
    void insert(int number) {
        db.update("INSERT INTO numbers VALUES (?)", number);
    }

    @Override
    List<Integer> rows() {
        return db.queryForList("SELECT n FROM numbers ORDER BY n", Integer.class);
    }
}
