package rules;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.junit.SynodExtension;
import example.synod.spring.SynodAutoConfiguration;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Path;
import java.sql.DriverManager;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.boot.autoconfigure.AutoConfigurations;
import org.springframework.boot.autoconfigure.ssl.SslAutoConfiguration;
import org.springframework.boot.test.context.runner.ApplicationContextRunner;

/** The connection to the agent. */
class AgentTest {
    @RegisterExtension
    static SynodExtension cluster = TestAgent.CLUSTER;

    @Test
    void extensionWithoutADatabaseRunsATemporaryOne() throws Exception {
        try (var connection = DriverManager.getConnection(System.getProperty("synod.test.jdbc-url"))) {
            connection.createStatement().execute("SELECT FROM synod.synod_resource");
        }
    }

    @Test
    void agentMustProveThatItKnowsTheToken() throws IOException {
        var thread = Executors.newSingleThreadExecutor();
        try (var impostor = new ServerSocket(0, 1, InetAddress.getByName("127.0.0.1"))) {
            thread.submit(() -> {
                try (Socket socket = impostor.accept()) {
                    var requests = new BufferedReader(new InputStreamReader(socket.getInputStream(), UTF_8));
                    for (int seq = 1; requests.readLine() != null; seq++) {
                        String reply = "{\"seq\": " + seq + ", \"nonce\": \"0\", \"proof\": \"0\"}\n";
                        socket.getOutputStream().write(reply.getBytes(UTF_8));
                    }
                }
                return null;
            });
            Synod client = Synod.builder()
                    .agent("tcp://token@127.0.0.1:" + impostor.getLocalPort())
                    .build();
            assertFails(client, "does not know the token");
        } finally {
            thread.shutdown();
        }
    }

    @Test
    void requestFarBeyondTheLimitIsNamedAndNotRetried() {
        var attemptCount = new AtomicInteger();
        Synod client = Synod.builder().build();
        assertThatThrownBy(() -> client.transaction(() -> {
                    attemptCount.incrementAndGet();
                    return Transaction.current().orElseThrow().lock("x".repeat(16 << 20));
                }))
                .hasMessageContaining("at most 2097152 bytes");
        assertThat(attemptCount).hasValue(1);
    }

    @Test
    void tlsAdmitsOnlyTheAgentsOwnIdentity(@TempDir Path directory) throws Exception {
        for (String arguments : List.of("init shop", "issue service orders --host 127.0.0.1", "issue service other")) {
            assertThat(start(directory, "cert " + arguments).waitFor()).isZero();
        }
        String database = Databases.postgres("tls");
        Process agent = start(
                directory, "agent --name=a --listen=127.0.0.1:0 --tls-dir=certs/service/orders --database=" + database);
        try {
            String address = agent.inputReader().readLine().split(" ")[1];
            Map.of("orders", "has no coordinator", "other", "cannot reach the agent")
                    .forEach((identity, message) -> {
                        String files =
                                "file:" + directory.resolve("certs/service").resolve(identity);
                        new ApplicationContextRunner()
                                .withConfiguration(AutoConfigurations.of(
                                        SynodAutoConfiguration.class, SslAutoConfiguration.class, Boot.TRANSACTIONS))
                                .withPropertyValues(
                                        "synod.agent=" + address,
                                        "synod.ssl-bundle=agent",
                                        "spring.ssl.bundle.pem.agent.keystore.certificate=" + files + "/tls.crt",
                                        "spring.ssl.bundle.pem.agent.keystore.private-key=" + files + "/tls.key",
                                        "spring.ssl.bundle.pem.agent.truststore.certificate=" + files + "/ca.crt")
                                .run(context -> {
                                    Synod client = context.getBean(Synod.class);
                                    if (identity.equals("orders")) awaitHandshake(client);
                                    assertFails(client, message);
                                });
                    });
        } finally {
            agent.destroy();
        }
    }

    /** On a busy machine, a JVM's first TLS handshake can time out. */
    private static void awaitHandshake(Synod client) {
        await().pollInSameThread()
                .atMost(Duration.ofMinutes(1))
                .ignoreExceptions()
                .untilAsserted(client::ping);
    }

    private static void assertFails(Synod client, String message) {
        TransactionOptions once = TransactionOptions.DEFAULTS.withTimeout(Duration.ofSeconds(1));
        assertThatThrownBy(() -> client.transaction(once, () -> null)).hasStackTraceContaining(message);
    }

    private static Process start(Path directory, String arguments) throws IOException {
        List<String> command = new ArrayList<>(List.of(TestAgent.BINARY));
        command.addAll(List.of(arguments.split(" ")));
        return new ProcessBuilder(command)
                .directory(directory.toFile())
                .redirectError(ProcessBuilder.Redirect.DISCARD)
                .start();
    }
}
