package example.synod;

import static org.assertj.core.api.Assertions.assertThat;

import com.fasterxml.jackson.core.type.TypeReference;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.File;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;

/** Statements are classified as in every other SDK. */
class SqlTest {
    private final Map<String, List<String>> shared =
            new ObjectMapper().readValue(new File("statements.json"), new TypeReference<>() {});

    SqlTest() throws IOException {}

    @Test
    void sharedCasesAreClassified() {
        assertThat(shared.get("reads")).noneMatch(Sql::mayWrite);
        assertThat(shared.get("may_write")).allMatch(Sql::mayWrite);
    }

    @Test
    void quotesInCommentsHideNothing() {
        assertThat(Sql.mayWrite("SELECT /* it's */ debit(150) /* it's */")).isTrue();
    }

    @Test
    void listsEqualTheSharedOnes() {
        assertThat(Sql.READING_CALLS).hasSameElementsAs(shared.get("reading_calls"));
        assertThat(Sql.READING_PREFIXES).isEqualTo(shared.get("reading_prefixes"));
    }
}
