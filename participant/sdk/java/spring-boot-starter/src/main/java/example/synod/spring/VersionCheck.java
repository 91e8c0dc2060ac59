package example.synod.spring;

import example.synod.UsageException;
import java.util.stream.Stream;
import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.util.ClassUtils;

/** Rejects an unsupported version by name, before a missing class can fail the auto-configuration. */
final class VersionCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
    @Override
    public void initialize(ConfigurableApplicationContext context) {
        require("Spring Boot", SpringBootVersion.getVersion(), "3.5", "4");
        // Its jars do not state their version. The second class is new in 4.2.
        if (hasClass("com.baomidou.dynamic.datasource.DynamicRoutingDataSource")
                && !hasClass("com.baomidou.dynamic.datasource.annotation.DsTxEventListener")) {
            throw new UsageException("Synod does not support dynamic-datasource before 4.2; use 4.5");
        }
    }

    private static boolean hasClass(String name) {
        return ClassUtils.isPresent(name, VersionCheck.class.getClassLoader());
    }

    /** Throws unless the version belongs to one of these releases. A repackaged jar may not know its version. */
    static void require(String library, String version, String... releases) {
        boolean isKnown = version != null && version.matches("\\d.*");
        if (isKnown && Stream.of(releases).noneMatch(release -> version.startsWith(release + "."))) {
            throw new UsageException("Synod does not support %s %s; use %s %s"
                    .formatted(library, version, library, String.join(" or ", releases)));
        }
    }
}
