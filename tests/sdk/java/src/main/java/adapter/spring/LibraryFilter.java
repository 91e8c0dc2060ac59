package adapter.spring;

import java.util.List;
import java.util.Map;
import org.springframework.boot.autoconfigure.AutoConfigurationImportFilter;
import org.springframework.boot.autoconfigure.AutoConfigurationMetadata;
import org.springframework.context.EnvironmentAware;
import org.springframework.core.env.Environment;

/** All libraries share one class path. This configures only those that the property {@code libraries} lists. */
public final class LibraryFilter implements AutoConfigurationImportFilter, EnvironmentAware {
    /** A part of the names of each library's auto-configurations. */
    private static final Map<String, String> MARKERS = Map.of(
            "druid",
            ".druid.",
            "dynamic",
            ".dynamic.",
            "feign",
            ".cloud.",
            "jooq",
            "Jooq",
            "jpa",
            "Jpa",
            "mybatis",
            ".mybatisplus.");

    private List<String> libraries;

    @Override
    public void setEnvironment(Environment environment) {
        libraries = List.of(environment.getProperty("libraries", "").split(","));
    }

    @Override
    public boolean[] match(String[] classNames, AutoConfigurationMetadata metadata) {
        boolean[] matches = new boolean[classNames.length];
        for (int index = 0; index < classNames.length; index++) {
            matches[index] = classNames[index] != null && isWanted(classNames[index]);
        }
        return matches;
    }

    private boolean isWanted(String className) {
        return MARKERS.keySet().stream()
                .filter(library -> className.contains(MARKERS.get(library)))
                .allMatch(libraries::contains);
    }
}
