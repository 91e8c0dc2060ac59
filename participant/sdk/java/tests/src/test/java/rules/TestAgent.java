package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.junit.SynodExtension;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import org.junit.jupiter.api.extension.AfterAllCallback;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.springframework.util.FileSystemUtils;

/** Runs an agent for the databases of a test class, while that class runs. All agents share one {@code synod dev}. */
final class TestAgent implements BeforeAllCallback, AfterAllCallback {
    static final String BINARY = System.getenv().getOrDefault("SYNOD_BINARY", "synod");
    static final SynodExtension CLUSTER = new SynodExtension();

    private final Map<String, String> environment = new HashMap<>();
    /** Stays the same for classes that inherit this agent, since they also share a Spring context. */
    private Path directory;

    private Process process;

    TestAgent() {}

    /** Takes the agent's only database. */
    TestAgent(String url) {
        environment.put("SYNOD_DATABASE_URL", url);
    }

    /** Adds a named database, unless its URL is null. */
    TestAgent with(String name, String url) {
        if (url != null) environment.put("SYNOD_DATABASES__" + name.toUpperCase(Locale.ROOT) + "__URL", url);
        return this;
    }

    TestAgent withLockTimeout(Duration timeout) {
        environment.put("SYNOD_LOCK_TIMEOUT_MS", String.valueOf(timeout.toMillis()));
        return this;
    }

    Path socket() {
        return directory.resolve("agent.sock");
    }

    @Override
    public void beforeAll(ExtensionContext context) throws IOException {
        CLUSTER.start();
        directory = directory == null ? Files.createTempDirectory("synod") : Files.createDirectory(directory);
        String endpoints = System.getProperty("synod.test.endpoints");
        var command =
                new ProcessBuilder(BINARY, "agent", "--name=tests", "--endpoints=" + endpoints, "--listen=" + socket());
        command.environment().putAll(environment);
        process = command.redirectError(ProcessBuilder.Redirect.INHERIT).start();
        Runtime.getRuntime().addShutdownHook(new Thread(process::destroy));
        assertThat(process.inputReader().readLine())
                .as("the agent's first line")
                .startsWith("listening");
        System.setProperty("synod.agent", "unix://" + socket());
        awaitCoordinator();
    }

    @Override
    public void afterAll(ExtensionContext context) throws IOException {
        if (process != null) {
            process.toHandle().destroy();
            process.onExit().join();
        }
        FileSystemUtils.deleteRecursively(directory);
    }

    private static void awaitCoordinator() {
        try (Synod synod = Synod.builder().build()) {
            await().atMost(Duration.ofMinutes(2))
                    .ignoreExceptionsInstanceOf(RetryableException.class)
                    .until(() -> synod.transaction(() -> true).value());
        }
    }
}
