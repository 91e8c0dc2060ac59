package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.awaitility.Awaitility.await;

import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodRequestInterceptor;
import jakarta.servlet.http.HttpServletRequest;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.web.server.LocalServerPort;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;

/** A service that calls itself needs its own request threads, as two services that call each other need each other's. */
@SpringBootTest(
        classes = RequestThreadsTest.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT,
        properties = "logging.level.root=warn")
@DirtiesContext
class RequestThreadsTest {
    static final String URL = Databases.postgres("request_threads");
    static final int TOMCAT_THREADS = 200;
    static final int BURST_SIZE = 220;
    /** No timeout may end a deadlock before the test gives up. */
    static final Duration NEVER = Duration.ofMinutes(5);

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL).withLockTimeout(NEVER);

    @Autowired
    JdbcTemplate jdbc;

    @Autowired
    Routes routes;

    @LocalServerPort
    int port;

    @EnableAutoConfiguration
    @Import(Routes.class)
    static class Application {
        @Bean
        DataSource dataSource() {
            return Databases.pool("postgresql", URL, 10);
        }
    }

    @RestController
    static class Routes {
        final CountDownLatch mayBegin = new CountDownLatch(1);
        final AtomicInteger runningCount = new AtomicInteger();
        final AtomicInteger maxRunningCount = new AtomicInteger();

        private final RestClient http = RestClient.builder()
                .requestInterceptor(new SynodRequestInterceptor())
                .build();

        @Autowired
        Synod synod;

        @Autowired
        JdbcTemplate jdbc;

        @PostMapping("/transfer")
        void transfer(HttpServletRequest request) throws InterruptedException {
            maxRunningCount.accumulateAndGet(runningCount.incrementAndGet(), Math::max);
            mayBegin.await();
            synod.transaction(TransactionOptions.DEFAULTS.withDeadline(NEVER).withMaxAttempts(100), () -> {
                book("debit", -1);
                String url = "http://127.0.0.1:" + request.getLocalPort() + "/credit";
                return http.post().uri(url).retrieve().toBodilessEntity();
            });
            runningCount.decrementAndGet();
        }

        @SynodJoin
        @PostMapping("/credit")
        void credit() {
            book("credit", 1);
        }

        private void book(String key, int amount) {
            Transaction.current().orElseThrow().independentBy(key);
            jdbc.update("INSERT INTO bookings VALUES (?)", amount);
        }
    }

    @Test
    void burstThatTakesAllThreadsCommitsAndStaysWithinTheirLimit() throws Exception {
        jdbc.execute("CREATE TABLE bookings (amount INT)");
        HttpRequest request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + "/transfer"))
                .version(HttpClient.Version.HTTP_1_1)
                .POST(HttpRequest.BodyPublishers.noBody())
                .build();
        HttpClient client = HttpClient.newHttpClient();
        try {
            List<CompletableFuture<HttpResponse<String>>> responses = Stream.generate(
                            () -> client.sendAsync(request, HttpResponse.BodyHandlers.ofString()))
                    .limit(BURST_SIZE)
                    .toList();
            await().atMost(Duration.ofMinutes(1)).until(() -> routes.runningCount.get() >= TOMCAT_THREADS);
            routes.mayBegin.countDown();
            for (var response : responses) {
                assertThat(response.get(2, TimeUnit.MINUTES).statusCode()).isEqualTo(200);
            }
        } finally {
            client.shutdownNow();
        }
        assertThat(routes.maxRunningCount).hasValue(TOMCAT_THREADS);
        assertThat(jdbc.queryForObject("SELECT count(*) FROM bookings", Integer.class))
                .isEqualTo(2 * BURST_SIZE);
    }
}
