package example.synod.spring;

import example.synod.UsageException;
import java.util.stream.Stream;
import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;

/** Rejects an unsupported Spring Boot by name, before a missing class can fail the auto-configuration. */
final class VersionCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
    @Override
    public void initialize(ConfigurableApplicationContext context) {
        require("Spring Boot", SpringBootVersion.getVersion(), "3.5", "4");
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
