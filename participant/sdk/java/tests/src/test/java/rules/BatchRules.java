package rules;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.tuple;
import static org.awaitility.Awaitility.await;
import static org.mockito.Mockito.mock;
import static org.mockito.Mockito.verifyNoInteractions;

import example.synod.Event;
import example.synod.Message;
import example.synod.RegisteredPool;
import example.synod.Scope;
import example.synod.Synod;
import java.io.IOException;
import java.net.StandardProtocolFamily;
import java.net.UnixDomainSocketAddress;
import java.nio.ByteBuffer;
import java.nio.channels.ServerSocketChannel;
import java.nio.channels.SocketChannel;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.Collections;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.UUID;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.CountDownLatch;
import java.util.stream.IntStream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.springframework.jdbc.core.JdbcTemplate;

/** Batch consumers, {@code publishMany}, the requests of a worker, hung handlers, and the hints that follow a publish. */
abstract class BatchRules {
    private static final String HOSTILE = "'\"\\'); -- %s :name ? $1 \\u0000 \n\t é 😀";

    private final Synod synod = Synod.builder().build();
    private final String topic = UUID.randomUUID().toString();
    private final List<Message> received = new CopyOnWriteArrayList<>();
    private final TestAgent agent;
    private final RegisteredPool pool;
    private final JdbcTemplate jdbc;

    private record Applied(int number, int attempt) {}

    BatchRules(TestAgent agent, String url) {
        this.agent = agent;
        this.pool = Synod.register(Databases.pool(url));
        this.jdbc = new JdbcTemplate(pool);
    }

    @AfterEach
    void close() throws IOException {
        synod.close();
        pool.close();
    }

    @Test
    void batchesKeepTheOrderPerKeyAndOnlyAPoisonMessageSpendsAnAttempt() throws Exception {
        int poison = 200;
        List<Integer> numbers = IntStream.range(0, 300).boxed().toList();
        List<Integer> failedSizes = new CopyOnWriteArrayList<>();
        jdbc.execute("CREATE TABLE applied (id SERIAL PRIMARY KEY, n INT, attempt INT)");
        synod.consumeBatch(topic, pool, 2, messages -> {
            List<String> rows = messages.stream()
                    .map(message -> "(" + text(message.body()) + ", " + message.attempt() + ")")
                    .toList();
            pool.enlist()
                    .createStatement()
                    .execute("INSERT INTO applied (n, attempt) VALUES " + String.join(", ", rows));
            if (!rows.contains("(" + poison + ", 1)")) return;
            failedSizes.add(rows.size());
            throw new IOException("poison");
        });
        synod.startWorkers();
        publishLocally(
                synod,
                numbers.stream()
                        .map(number -> new Event(topic, "key " + number % 3, number))
                        .toList());

        Callable<List<Applied>> applied = () -> jdbc.query(
                "SELECT n, attempt FROM applied ORDER BY n % 3, id",
                (row, index) -> new Applied(row.getInt(1), row.getInt(2)));
        waitUntil(() -> applied.call().size() >= numbers.size());
        List<Applied> expected = numbers.stream()
                .sorted(Comparator.comparing(number -> number % 3))
                .map(number -> new Applied(number, number == poison ? 2 : 1))
                .toList();
        assertThat(applied.call()).isEqualTo(expected);
        assertThat(failedSizes).endsWith(1);
        assertThat(failedSizes.get(0)).isGreaterThan(1);
    }

    @Test
    void hungHandlersLeaveTheirWorkersAndConnectionsToOtherMessages() throws Exception {
        var release = new CountDownLatch(1);
        List<String> handled = new CopyOnWriteArrayList<>();
        synod.consume(topic, pool, 1, Duration.ofMillis(500), message -> {
            pool.enlist();
            handled.add(text(message.key()));
            if (!text(message.key()).equals("healthy")) release.await();
        });
        synod.startWorkers();
        try {
            for (String key : List.of("1", "2", "3", "healthy")) {
                publishLocally(synod, List.of(new Event(topic, key, "")));
                waitUntil(() -> handled.contains(key));
            }
            synod.close();
            assertThat(handled).startsWith("1", "2", "3").containsOnlyOnce("1", "2", "3");
        } finally {
            release.countDown();
        }
    }

    @Test
    void workersAreReplacedOnlyUpToTheLimit() throws Exception {
        int limit = 32;
        int concurrency = 16;
        var release = new CountDownLatch(1);
        synod.consume(topic, pool, concurrency, Duration.ofMillis(500), message -> {
            received.add(message);
            release.await();
        });
        synod.startWorkers();
        try {
            publishLocally(
                    synod,
                    IntStream.range(0, 60)
                            .mapToObj(key -> new Event(topic, "key " + key, ""))
                            .toList());
            waitUntil(() -> received.size() >= limit + concurrency);
            Thread.sleep(1_500);
            assertThat(received).hasSize(limit + concurrency);
        } finally {
            release.countDown();
        }
        waitUntil(() -> received.size() > limit + concurrency);
    }

    @Test
    void bodiesArriveUnchanged() throws Exception {
        byte[] large = new byte[500_000];
        new Random(1).nextBytes(large);
        List<byte[]> bodies = List.of(new byte[] {0, -1, '\n', '{'}, new byte[0], large, new byte[] {'\r', '\n'});
        startConsumer();
        publishLocally(
                synod,
                bodies.stream().map(body -> new Event(topic, "one", body)).toList());
        assertThat(receive(bodies.size())).map(Message::body).containsExactlyElementsOf(bodies);
    }

    @Test
    void publishManyKeepsHostileTextAndDelays() throws Exception {
        startConsumer();
        Instant due = Instant.now().plusSeconds(1);
        publishLocally(
                synod,
                List.of(
                        new Event(topic, null, "later", Map.of(), due),
                        new Event(topic, HOSTILE, HOSTILE, Map.of("note", HOSTILE), null),
                        new Event(topic, "json", Map.of("id", 7))));
        assertThat(receive(3))
                .map(message -> tuple(text(message.key()), text(message.body()), message.headers()))
                .containsExactlyInAnyOrder(
                        tuple("", "later", Map.of()),
                        tuple(HOSTILE, HOSTILE, Map.of("note", HOSTILE)),
                        tuple("json", "{\"id\":7}", Map.of("content-type", "application/json")));
        assertThat(Instant.now()).isAfter(due);
    }

    @Test
    void publishManyPublishesNothingAfterARollbackOrAnInvalidMessage() throws Exception {
        startConsumer();
        Event lost = new Event(topic, "one", "lost");
        assertThatThrownBy(() -> synod.transaction(() -> {
                    synod.publishMany(pool.enlist(), List.of(lost, lost));
                    throw new IOException("abort");
                }))
                .hasMessage("abort");
        try (Connection connection = pool.getConnection()) {
            connection.setAutoCommit(false);
            assertThatThrownBy(
                            () -> synod.publishMany(connection, List.of(lost, new Event("nobody-listens", null, ""))))
                    .hasMessageContaining("nobody-listens");
            // MySQL commits the statements that have preceded an error.
            connection.createStatement().execute("COMMIT");
        }
        synod.transaction(() -> {
            synod.publishMany(
                    pool.enlist(), List.of(new Event(topic, "one", "first"), new Event(topic, "one", "second")));
            return null;
        });
        assertThat(receive(2)).map(message -> text(message.body())).containsExactly("first", "second");
    }

    @Test
    void publishManyRunsNoStatementWithoutMessages() throws SQLException {
        Connection connection = mock(Connection.class);
        synod.publishMany(connection, List.of());
        verifyNoInteractions(connection);
    }

    @Test
    void workerNeedsOneRequestForEachMessage() throws Exception {
        try (var proxy = new AgentProxy(agent.socket());
                Synod consumer = Synod.builder().agent(proxy.address()).build()) {
            consumer.consume(topic, pool, 1, message -> {});
            consumer.startWorkers();
            // The proxy forwards no bodies.
            publishLocally(synod, Collections.nCopies(3, new Event(topic, null, "")));
            waitUntil(() -> proxy.requests("end").size() == 3);

            assertThat(proxy.requests("branch")).isEmpty();
            // On MySQL, unlike on MariaDB, a receipt needs multi-statement strings.
            boolean hasReceipts =
                    jdbc.queryForObject("SELECT version()", String.class).matches(".*(PostgreSQL|MariaDB).*");
            assertThat(proxy.requests("end"))
                    .map(end -> tuple(end.has("next"), end.findValue("receipt") != null))
                    .containsOnly(tuple(true, hasReceipts));
        }
    }

    @Test
    void hintNamesTheTopicUnlessItsMessageIsScheduled() throws Exception {
        synod.consume("scheduled", pool, 1, message -> {});
        startConsumer();
        try (var proxy = new AgentProxy(agent.socket());
                Synod publisher = Synod.builder().agent(proxy.address()).build()) {
            publishLocally(publisher, List.of(new Event("scheduled", null, "", Map.of(), Instant.now())));
            publishLocally(publisher, List.of(new Event(topic, null, "")));
            waitUntil(() -> !proxy.requests("published").isEmpty());
            assertThat(proxy.requests("published"))
                    .map(hint -> hint.get("topics").toString())
                    .containsExactly("[\"" + topic + "\"]");
        }
    }

    @Test
    @Timeout(120)
    void publishWaitsNeitherForADeadAgentNorForAHangingOne(@TempDir Path directory) throws Exception {
        startConsumer();
        List<Event> events = List.of(new Event(topic, null, ""));
        Path socket = directory.resolve("agent.sock");
        try (Synod publisher = Synod.builder().agent("unix://" + socket).build();
                var listener = ServerSocketChannel.open(StandardProtocolFamily.UNIX)) {
            publishLocally(publisher, events);
            receive(1);

            listener.bind(UnixDomainSocketAddress.of(socket)).configureBlocking(false);
            SocketChannel connection;
            // Hints resume after a pause.
            while ((connection = listener.accept()) == null) {
                publishLocally(publisher, events);
                Thread.sleep(50);
            }
            try (SocketChannel hanging = connection) {
                ByteBuffer buffer = ByteBuffer.allocate(1_000);
                assertThat(hanging.read(buffer)).isPositive();
                publishLocally(publisher, events);
                hanging.configureBlocking(false);
                assertThat(hanging.read(buffer))
                        .as("the sender still waits for its reply")
                        .isZero();
            }
        }
        assertThat(Thread.getAllStackTraces().keySet())
                .filteredOn(thread -> thread.getName().equals("synod-hints"))
                .singleElement()
                .matches(Thread::isDaemon);
    }

    private void startConsumer() throws InterruptedException {
        synod.consumeBatch(
                topic,
                pool,
                1,
                messages -> Scope.current().afterCompletion(outcome -> {
                    if (outcome == Scope.Outcome.COMMITTED) received.addAll(messages);
                }));
        synod.startWorkers();
    }

    private List<Message> receive(int count) {
        waitUntil(() -> received.size() >= count);
        return received;
    }

    private void publishLocally(Synod publisher, List<Event> events) throws SQLException {
        try (Connection connection = pool.getConnection()) {
            connection.setAutoCommit(false);
            publisher.publishMany(connection, events);
            connection.commit();
        }
    }

    private static void waitUntil(Callable<Boolean> condition) {
        await().atMost(Duration.ofMinutes(1)).until(condition);
    }

    private static String text(byte[] bytes) {
        return new String(bytes, UTF_8);
    }
}
