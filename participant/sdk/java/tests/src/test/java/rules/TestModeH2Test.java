package rules;

import org.springframework.test.context.TestPropertySource;

/** Each scope is a local transaction, on HikariCP. */
@TestPropertySource(properties = "spring.datasource.url=jdbc:h2:mem:modes")
class TestModeH2Test extends TestModeCases {}
