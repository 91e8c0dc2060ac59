package example.synod.junit;

import java.io.BufferedReader;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.TestInstanceFactoryContext;
import org.junit.jupiter.api.extension.TestInstancePreConstructCallback;

/**
 * Runs a real cluster and agent with {@code synod dev}, on free ports, and sets the system property
 * {@code synod.agent}. The binary is {@code SYNOD_BINARY}, or {@code synod} in the path. For a further agent, the
 * property {@code synod.test.endpoints} has the addresses of the replicas.
 *
 * <p>Test classes with the same databases share it, as they share a Spring context. After the last, it finishes all
 * branches.
 */
public final class SynodExtension implements BeforeAllCallback, TestInstancePreConstructCallback {
    private static final String LISTENING = "listening ";
    private static final String EXPORT_AGENT = "export SYNOD_AGENT=";
    private static final String EXPORT_JDBC_URL = "export JDBC_DATABASE_URL=";

    private final List<String> command = new ArrayList<>(List.of(
            System.getenv().getOrDefault("SYNOD_BINARY", "synod").strip(),
            "dev",
            "--ports=0,0,0",
            "--listen=127.0.0.1:0"));
    private volatile DevAgent agent;

    /**
     * Takes each database as {@code postgres://…} or {@code mysql://…}, or as {@code NAME=URL}. Without one, it also
     * runs a temporary PostgreSQL server, and sets the system property {@code synod.test.jdbc-url}.
     */
    public SynodExtension(String... databases) {
        for (String database : databases) command.add("--database=" + database);
        if (databases.length == 0) command.add("--postgres");
    }

    @Override
    public void beforeAll(ExtensionContext context) {
        var store = context.getRoot().getStore(ExtensionContext.Namespace.create(SynodExtension.class));
        agent = store.getOrComputeIfAbsent(command, key -> runningAgent(), DevAgent.class);
        agent.setProperties();
    }

    /** Starts the cluster and sets the system properties now, for a static initializer that needs them. */
    public void start() {
        runningAgent().setProperties();
    }

    /** With one instance per class, Spring starts its context before {@code beforeAll}. */
    @Override
    public void preConstructTestInstance(TestInstanceFactoryContext factory, ExtensionContext context) {
        beforeAll(context);
    }

    private synchronized DevAgent runningAgent() {
        if (agent == null || !agent.process.isAlive()) agent = launch();
        return agent;
    }

    private DevAgent launch() {
        try {
            Process process = new ProcessBuilder(command)
                    .redirectError(ProcessBuilder.Redirect.INHERIT)
                    .start();
            // JUnit does not close the agent if the run is interrupted, or before version 5.13.
            Runtime.getRuntime().addShutdownHook(new Thread(() -> stop(process)));
            BufferedReader output = process.inputReader();
            String jdbcUrl = null;
            String endpoints = null;
            for (String line; (line = output.readLine()) != null; ) {
                if (line.startsWith(LISTENING) && endpoints == null) endpoints = line.substring(LISTENING.length());
                if (line.startsWith(EXPORT_JDBC_URL)) {
                    jdbcUrl = line.substring(EXPORT_JDBC_URL.length()).replace("'", "");
                }
                if (line.startsWith(EXPORT_AGENT)) {
                    return new DevAgent(process, line.substring(EXPORT_AGENT.length()), endpoints, jdbcUrl);
                }
            }
            throw new IllegalStateException("`synod dev` exited; its error is on stderr");
        } catch (IOException error) {
            throw new IllegalStateException("cannot run `synod dev`; put synod in PATH, or set SYNOD_BINARY", error);
        }
    }

    private static void stop(Process process) {
        // Unlike the process's own method, this leaves its output open.
        process.toHandle().destroy();
        process.onExit().join();
    }

    private record DevAgent(Process process, String address, String endpoints, String jdbcUrl)
            implements AutoCloseable {
        void setProperties() {
            System.setProperty("synod.agent", address);
            System.setProperty("synod.test.endpoints", endpoints);
            if (jdbcUrl != null) System.setProperty("synod.test.jdbc-url", jdbcUrl);
        }

        @Override
        public void close() {
            stop(process);
        }
    }
}
