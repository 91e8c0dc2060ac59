package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowable;
import static org.awaitility.Awaitility.await;

import example.synod.AbortedException;
import example.synod.JoinMode;
import example.synod.OverlapException;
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
import io.grpc.Status;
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
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeoutException;
import java.util.function.Consumer;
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
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.HttpServerErrorException;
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

        @SynodJoin(JoinMode.OPTIONAL)
        @PostMapping("/optional/{ending}")
        String endsAsAsked(@PathVariable String ending) throws Exception {
            write(jdbc);
            Transaction txn = Transaction.current().orElseThrow();
            switch (ending) {
                case "handled" -> throw new TimeoutException();
                case "unhandled" -> throw new IllegalStateException();
                case "eof" -> throw new EOFException();
                case "aborted" ->
                    txn.beginCall("POST", "a callee without votes").complete(200, null);
                case "uncommittable" -> txn.beginCall("POST", "a call that never completes");
                case "failing-hook" -> txn.afterCommit(() -> Integer.parseInt("a hook"));
                default -> {}
            }
            return "done";
        }

        @SynodJoin
        @PostMapping("/careless")
        ResponseEntity<Void> takesEachErrorForAConflict() {
            return ResponseEntity.status(catchThrowable(() -> write(jdbc)) == null ? 200 : 409)
                    .build();
        }

        @PostMapping("/async")
        Callable<String> respondsLater() {
            return () -> "later";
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
        assertThat(rowCount()).isZero();
        synod.transaction(() -> post("/void"));
        await().atMost(Duration.ofSeconds(30)).until(() -> rowCount() == 1);
    }

    @ParameterizedTest
    @ValueSource(strings = {"/handled", "/error-page"})
    void exceptionHandlerKeepsItsResponseAndRollsBack(String path) {
        List<String> bodies = new ArrayList<>();
        assertThatThrownBy(() -> synod.transaction(() -> bodies.add(post(path).getBody())))
                .isInstanceOf(AbortedException.class);
        assertThat(bodies).containsExactly("failed");
        assertThat(rowCount()).isZero();
    }

    @Test
    void changingACallsHeadersDoesNotChangeTheCall() {
        synod.transaction(() -> {
            Transaction txn = Transaction.current().orElseThrow();
            var call = txn.beginCall("POST", "/never-sent");
            call.headers().clear();
            assertThat(call.headers()).isNotEmpty();
            call.complete(500, null);
            txn.discard(call.id());
            return null;
        });
    }

    /** Spring takes the first two exceptions for a client that has disconnected. */
    @ParameterizedTest
    @ValueSource(strings = {"/optional/aborted", "/optional/eof", "/optional/unhandled"})
    void responseToAnUnhandledExceptionKeepsItsVotes(String path) {
        synod.transaction(() -> {
            Transaction txn = Transaction.current().orElseThrow();
            var call = txn.beginCall("POST", path);
            assertThatThrownBy(() -> postWith(path, call.headers()))
                    .isInstanceOfSatisfying(
                            HttpServerErrorException.class,
                            error -> assertThat(error.getResponseHeaders().getFirst(Transaction.VOTES_HEADER))
                                    .isNotEmpty());
            call.complete(500, null);
            txn.discard(call.id());
            return null;
        });
        assertThatThrownBy(() -> post(path)).isInstanceOf(HttpServerErrorException.class);
        assertThat(rowCount()).isZero();
    }

    @Test
    void overlapReplacesTheResponseOfTheRoute() {
        List<Throwable> errors = new ArrayList<>();
        assertThatThrownBy(() -> synod.transaction(() -> {
                    post("/void");
                    var call = Transaction.current().orElseThrow().beginCall("POST", "/careless");
                    errors.add(catchThrowable(() -> postWith("/careless", call.headers())));
                    return post("/careless");
                }))
                .isInstanceOf(OverlapException.class);
        assertThat(errors.get(0)).hasMessageStartingWith("500").hasMessageContainingAll("POST /void", "POST /careless");
    }

    @Test
    void optionalRouteCommitsAloneOnlyWithoutAContext() {
        for (String context : List.of("", "invalid")) {
            assertThatThrownBy(() -> postWith("/optional/done", Map.of(Transaction.CONTEXT_HEADER, context)))
                    .hasMessageStartingWith("400");
        }
        assertThatThrownBy(() -> post("/void")).hasMessageStartingWith("400");
        assertThatThrownBy(() -> post("/optional/uncommittable")).hasMessageContaining("the request failed; reference");
        assertThat(post("/optional/handled").getBody()).isEqualTo("failed");
        assertThat(synod.transaction(() -> {
                            post("/optional/done");
                            return synod.outside(this::rowCount);
                        })
                        .value())
                .isZero();
        assertThat(post("/optional/done").getBody()).isEqualTo("done");
        assertThat(post("/optional/failing-hook").getBody()).isEqualTo("done");
        assertThat(rowCount()).isEqualTo(3);
    }

    @Test
    void routeThatDoesNotJoinCanRespondAsynchronously() {
        assertThat(post("/async").getBody()).isEqualTo("later");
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
        withGrpc(service.build(), new SynodServerInterceptor(synod, silent), channel -> {
            Map.of(unmarked, "does not join", silent, "without responding").forEach((method, message) -> {
                Work<?, RuntimeException> call = () -> ClientCalls.blockingUnaryCall(
                        channel, method, CallOptions.DEFAULT, new ByteArrayInputStream(new byte[1]));
                assertThatThrownBy(() -> synod.transaction(call))
                        .hasMessageContainingAll("FAILED_PRECONDITION", message);
            });
        });
        assertThat(rowCount()).isZero();
    }

    @Test
    void grpcMethodsHaveModesAndReportAnOverlap() throws IOException {
        var write = grpcMethod("Write");
        var read = grpcMethod("Read");
        var refuse = grpcMethod("Refuse");
        var service = ServerServiceDefinition.builder("Test")
                .addMethod(write, grpcHandler(() -> write(jdbc)))
                .addMethod(read, grpcHandler(this::rowCount))
                .addMethod(
                        refuse,
                        grpcHandler(() -> Transaction.current().orElseThrow().setRollbackOnly()));
        var interceptor = new SynodServerInterceptor(synod, refuse)
                .with(JoinMode.OPTIONAL, write)
                .with(JoinMode.READ_ONLY, read);
        withGrpc(service.build(), interceptor, channel -> {
            assertThat(callEach(channel, List.of(write, read))).containsExactly("OK", "OK");
            synod.transaction(() -> callEach(channel, List.of(read, write)));
            List<String> codes = new ArrayList<>();
            assertThatThrownBy(() -> synod.transaction(() -> codes.addAll(callEach(channel, List.of(write, refuse)))))
                    .isExactlyInstanceOf(AbortedException.class);
            assertThatThrownBy(() -> synod.transaction(() -> codes.addAll(callEach(channel, List.of(write, read)))))
                    .isInstanceOf(OverlapException.class);
            assertThat(codes).containsExactly("OK", "OK", "OK", "INTERNAL");
        });
        assertThat(rowCount()).isEqualTo(2);
    }

    /** Returns the status code of each call. */
    private static List<String> callEach(
            ManagedChannel channel, List<MethodDescriptor<InputStream, InputStream>> methods) {
        List<String> codes = new ArrayList<>();
        for (var method : methods) {
            Throwable error = catchThrowable(() -> ClientCalls.blockingUnaryCall(
                    channel, method, CallOptions.DEFAULT, new ByteArrayInputStream(new byte[1])));
            codes.add(
                    error == null ? "OK" : Status.fromThrowable(error).getCode().name());
        }
        return codes;
    }

    private static ServerCallHandler<InputStream, InputStream> grpcHandler(Runnable work) {
        return ServerCalls.asyncUnaryCall((request, response) -> {
            work.run();
            response.onNext(new ByteArrayInputStream(new byte[1]));
            response.onCompleted();
        });
    }

    private static void withGrpc(
            ServerServiceDefinition service, SynodServerInterceptor interceptor, Consumer<ManagedChannel> test)
            throws IOException {
        Server server = Grpc.newServerBuilderForPort(0, InsecureServerCredentials.create())
                .addService(service)
                .intercept(interceptor)
                .build()
                .start();
        ManagedChannel channel = Grpc.newChannelBuilder(
                        "127.0.0.1:" + server.getPort(), InsecureChannelCredentials.create())
                .intercept(new SynodClientInterceptor())
                .build();
        try {
            test.accept(channel);
        } finally {
            channel.shutdownNow();
            server.shutdownNow();
        }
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

    private ResponseEntity<String> post(String path) {
        RestClient client = RestClient.builder()
                .requestInterceptor(new SynodRequestInterceptor())
                .build();
        return client.post().uri("http://127.0.0.1:" + port + path).retrieve().toEntity(String.class);
    }

    /** Posts without Synod's interceptor. */
    private void postWith(String path, Map<String, String> headers) {
        RestClient.create()
                .post()
                .uri("http://127.0.0.1:" + port + path)
                .headers(sent -> sent.setAll(headers))
                .retrieve()
                .toBodilessEntity();
    }

    private int rowCount() {
        return jdbc.queryForObject("SELECT count(*) FROM log", Integer.class);
    }

    private static void write(JdbcTemplate jdbc) {
        jdbc.update("INSERT INTO log VALUES (1)");
    }
}
