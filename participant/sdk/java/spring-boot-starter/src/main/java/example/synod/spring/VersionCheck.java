package example.synod.spring;

import example.synod.UsageException;
import org.springframework.boot.SpringBootVersion;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.context.ConfigurableApplicationContext;

/** Rejects an unsupported Spring Boot by name, before a missing class can fail the auto-configuration. */
final class VersionCheck implements ApplicationContextInitializer<ConfigurableApplicationContext> {
    @Override
    public void initialize(ConfigurableApplicationContext context) {
        String version = SpringBootVersion.getVersion();
        if (version != null && !version.startsWith("4.")) {
            throw new UsageException("Synod does not support Spring Boot " + version + "; use Spring Boot 4");
        }
    }
}
