package rules;

import org.springframework.test.context.TestPropertySource;

/** Each scope is a savepoint in the test's transaction, on a database that allows only one writer. */
@TestPropertySource(properties = "spring.datasource.url=jdbc:sqlite:file:modes?mode=memory&cache=shared")
class TestModeSqliteTest extends TestModeCases {
    @Override
    boolean keepsTestTransaction() {
        return true;
    }
}
