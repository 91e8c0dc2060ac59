package rules;

import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.context.annotation.ImportCandidates;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;
import org.springframework.util.ClassUtils;

/** The auto-configurations whose packages differ between Spring Boot 3 and 4. */
final class Boot {
    static final Class<?> FLYWAY = find("Flyway");
    static final Class<?> JDBC_TRANSACTIONS = find("DataSourceTransactionManager");
    static final Class<?> JPA = find("HibernateJpa");
    static final Class<?> TRANSACTIONS = find("Transaction");

    private Boot() {}

    @EnableAutoConfiguration
    static class Application {}

    /** Returns an application with these {@linkplain rules.LibraryFilter libraries}. */
    static ApplicationContextRunner with(String libraries) {
        return new ApplicationContextRunner()
                .withUserConfiguration(Application.class)
                .withPropertyValues("libraries=" + libraries);
    }

    private static Class<?> find(String name) {
        String className = ImportCandidates.load(AutoConfiguration.class, null).getCandidates().stream()
                .filter(candidate -> candidate.endsWith("." + name + "AutoConfiguration"))
                .findFirst()
                .orElseThrow();
        return ClassUtils.resolveClassName(className, null);
    }
}
