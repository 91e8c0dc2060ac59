package rules;

import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import javax.tools.ToolProvider;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.context.ApplicationContextInitializer;
import org.springframework.core.OverridingClassLoader;
import org.springframework.core.io.support.SpringFactoriesLoader;

/** An unsupported Spring Boot is rejected by name. */
class VersionTest {
    @ParameterizedTest
    @ValueSource(strings = {"3.5.0", "5.0.0"})
    void otherMajorVersionIsRejected(String version, @TempDir Path classes) throws IOException {
        Path source = Files.writeString(classes.resolve("SpringBootVersion.java"), """
                package org.springframework.boot;
                public class SpringBootVersion {
                    public static String getVersion() { return "%s"; }
                }""".formatted(version));
        ToolProvider.getSystemJavaCompiler().run(null, null, null, "-proc:none", source.toString());
        byte[] versionClass = Files.readAllBytes(classes.resolve("SpringBootVersion.class"));

        // Loads the starter again, and links it to that version.
        ClassLoader loader = new OverridingClassLoader(getClass().getClassLoader()) {
            @Override
            protected boolean isEligibleForOverriding(String name) {
                return name.startsWith("example.synod.spring.") || name.endsWith(".SpringBootVersion");
            }

            @Override
            protected byte[] loadBytesForClass(String name) throws ClassNotFoundException {
                return name.endsWith(".SpringBootVersion") ? versionClass : super.loadBytesForClass(name);
            }
        };
        assertThatThrownBy(() -> {
                    for (ApplicationContextInitializer<?> initializer :
                            SpringFactoriesLoader.loadFactories(ApplicationContextInitializer.class, loader)) {
                        if (initializer.getClass().getClassLoader() == loader) initializer.initialize(null);
                    }
                })
                .hasMessage("Synod does not support Spring Boot " + version + "; use Spring Boot 4");
    }
}
