package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import example.synod.RetryableException;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.Work;
import example.synod.grpc.SynodClientInterceptor;
import example.synod.grpc.SynodServerInterceptor;
import example.synod.spring.SynodJoin;
import example.synod.spring.SynodRequestInterceptor;
import example.synod.spring.SynodTransactional;
import io.grpc.CallOptions;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.InsecureServerCredentials;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.Server;
import io.grpc.ServerCallHandler;
import io.grpc.ServerServiceDefinition;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.ServerCalls;
import jakarta.servlet.http.HttpServlet;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.ByteArrayInputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.TimeoutException;
import javax.sql.DataSource;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;
import org.junit.jupiter.params.provider.ValueSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.web.server.LocalServerPort;
import org.springframework.boot.web.servlet.ServletRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.http.HttpStatus;
import org.springframework.http.ResponseEntity;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.server.ResponseStatusException;
import org.springframework.web.servlet.ModelAndView;

/** A request that carries a transaction is handled inside it or not at all, and commits only after a response. */
@SpringBootTest(
        classes = ServerTest.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.RANDOM_PORT,
        properties = "logging.level.root=warn")
class ServerTest {
    static final String URL = Databases.postgres("server");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @Autowired
    Synod synod;

    @Autowired
    JdbcTemplate jdbc;

    @LocalServerPort
    int port;

    @EnableAutoConfiguration
    @Import({Routes.class, InitiatingRoutes.class})
    static class Application {
        @Bean
        DataSource dataSource() {
            return Databases.pool(URL);
        }

        @Bean
        ServletRegistrationBean<HttpServlet> servlet(JdbcTemplate jdbc) {
            HttpServlet servlet = new HttpServlet() {
                @Override
                protected void doPost(HttpServletRequest request, HttpServletResponse response) {
                    write(jdbc);
                }
            };
            return new ServletRegistrationBean<>(servlet, "/servlet");
        }
    }

    @RestController
    record Routes(JdbcTemplate jdbc) {
        @PostMapping("/unmarked")
        void unmarked() {
            write(jdbc);
        }

        @SynodJoin
        @PostMapping("/void")
        void returnsNormally() {
            write(jdbc);
        }

        @SynodJoin
        @PostMapping("/silent")
        void ignoresItsResponse(HttpServletResponse response) {
            write(jdbc);
        }

        @SynodJoin
        @PostMapping("/handled")
        void throwsHandledException() throws TimeoutException {
            write(jdbc);
            throw new TimeoutException();
        }

        @SynodJoin
        @PostMapping("/error-page")
        void throwsExceptionWithAPage() {
            write(jdbc);
            throw new ArithmeticException();
        }

        @ExceptionHandler
        ModelAndView renderWith200(ArithmeticException error) {
            return new ModelAndView(
                    (model, request, response) -> response.getWriter().write("failed"));
        }

        @ExceptionHandler
        String respondWith200(TimeoutException error) {
            return "failed";
        }
    }

    @RestController
    static class InitiatingRoutes {
        @SynodTransactional
        @PostMapping("/outage")
        void losesACallee() {
            throw new RetryableException("an outage", new EOFException());
        }

        @SynodTransactional
        @PostMapping("/conflict")
        void deadlocks() {
            throw new CannotAcquireLockException("a deadlock", new SQLException("a deadlock", "40P01"));
        }

        @SynodTransactional
        @PostMapping("/conflict-after-step")
        void deadlocksAfterACallThatMayHaveRunAStep() {
            Transaction.current().orElseThrow().beginCall("POST", "a callee").complete(503, null);
            deadlocks();
        }

        @PostMapping("/wrapped")
        void wrapsAnError() {
            throw new IllegalStateException(new RetryableException("an outage", null));
        }

        @PostMapping("/own-status")
        void choosesItsStatus() {
            throw new ResponseStatusException(HttpStatus.CONFLICT, "busy", new RetryableException("an outage", null));
        }
    }

    @BeforeEach
    void reset() {
        jdbc.execute("CREATE TABLE IF NOT EXISTS log (id INT); DELETE FROM log");
    }

    @ParameterizedTest
    @ValueSource(strings = {"/unmarked", "/servlet"})
    void routeThatDoesNotJoinRejectsOnlyATransaction(String path) {
        assertThatThrownBy(() -> synod.transaction(() -> post(path)))
                .hasMessageContainingAll("400", "does not join", "@SynodJoin");
        assertThat(rowCount()).isZero();
        synod.transaction(() -> synod.outside(() -> post(path)));
        assertThat(rowCount()).isOne();
    }

    @Test
    void routeCommitsOnlyAfterAnExplicitSuccess() {
        assertThatThrownBy(() -> synod.transaction(() -> post("/silent"))).hasMessageContaining("without responding");
        assertThatThrownBy(() -> synod.transaction(() -> post("/handled"))).hasMessageContaining("set no error status");
        assertThat(rowCount()).isZero();
        synod.transaction(() -> post("/void"));
        await().atMost(Duration.ofSeconds(30)).until(() -> rowCount() == 1);
    }

    @Test
    void exceptionThatIsRenderedAsAPageRollsBack() {
        assertThatThrownBy(() -> synod.transaction(() -> post("/error-page")))
                .hasMessageContaining("set no error status");
        assertThat(rowCount()).isZero();
    }

    @ParameterizedTest
    @CsvSource({"/outage,503", "/conflict,503", "/conflict-after-step,500", "/wrapped,503", "/own-status,409"})
    void errorOfAnInitiatorGetsItsStatus(String path, String status) {
        assertThatThrownBy(() -> post(path)).hasMessageStartingWith(status);
    }

    @Test
    void grpcMethodMustJoinAndSendAResponse() throws IOException {
        var unmarked = grpcMethod("Unmarked");
        var silent = grpcMethod("Silent");
        ServerCallHandler<InputStream, InputStream> handler = ServerCalls.asyncUnaryCall((request, response) -> {
            write(jdbc);
            response.onCompleted();
        });
        var service = ServerServiceDefinition.builder("Test")
                .addMethod(unmarked, handler)
                .addMethod(silent, handler);
        Server server = Grpc.newServerBuilderForPort(0, InsecureServerCredentials.create())
                .addService(service.build())
                .intercept(new SynodServerInterceptor(synod, silent))
                .build()
                .start();
        ManagedChannel channel = Grpc.newChannelBuilder(
                        "127.0.0.1:" + server.getPort(), InsecureChannelCredentials.create())
                .intercept(new SynodClientInterceptor())
                .build();
        try {
            Map.of(unmarked, "does not join", silent, "without responding").forEach((method, message) -> {
                Work<?, RuntimeException> call = () -> ClientCalls.blockingUnaryCall(
                        channel, method, CallOptions.DEFAULT, new ByteArrayInputStream(new byte[1]));
                assertThatThrownBy(() -> synod.transaction(call))
                        .hasMessageContainingAll("FAILED_PRECONDITION", message);
            });
        } finally {
            channel.shutdownNow();
            server.shutdownNow();
        }
        assertThat(rowCount()).isZero();
    }

    private static MethodDescriptor<InputStream, InputStream> grpcMethod(String name) {
        var bytes = new MethodDescriptor.Marshaller<InputStream>() {
            @Override
            public InputStream stream(InputStream value) {
                return value;
            }

            @Override
            public InputStream parse(InputStream stream) {
                return stream;
            }
        };
        return MethodDescriptor.newBuilder(bytes, bytes)
                .setType(MethodDescriptor.MethodType.UNARY)
                .setFullMethodName("Test/" + name)
                .build();
    }

    private ResponseEntity<Void> post(String path) {
        RestClient client = RestClient.builder()
                .requestInterceptor(new SynodRequestInterceptor())
                .build();
        return client.post().uri("http://127.0.0.1:" + port + path).retrieve().toBodilessEntity();
    }

    private int rowCount() {
        return jdbc.queryForObject("SELECT count(*) FROM log", Integer.class);
    }

    private static void write(JdbcTemplate jdbc) {
        jdbc.update("INSERT INTO log VALUES (1)");
    }
}
