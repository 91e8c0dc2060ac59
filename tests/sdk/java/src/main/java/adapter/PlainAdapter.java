package adapter;

import com.fasterxml.jackson.databind.JsonNode;
import com.google.protobuf.StringValue;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import example.synod.Committed;
import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.Message;
import example.synod.OutgoingCall;
import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.Work;
import example.synod.grpc.SynodClientInterceptor;
import example.synod.grpc.SynodServerInterceptor;
import io.grpc.CallOptions;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import io.grpc.InsecureServerCredentials;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.ServerCalls;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import javax.sql.DataSource;

/** The adapter without Spring: JDBC, the JDK's HTTP server and client, and with {@code grpc-DRIVER} also grpc-java. */
public final class PlainAdapter extends Operations {
    private final HttpClient http =
            HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    /** A savepoint's block must use the connection that has set it. */
    private final ThreadLocal<Connection> savepointConnection = new ThreadLocal<>();

    private PlainAdapter() {
        super(Synod.builder().build(), Synod.register(pool("a"), "a"), Synod.register(pool("b"), "b"));
    }

    public static void main(String[] arguments) throws Exception {
        if (List.of(arguments).contains("--versions")) {
            Versions.print();
            return;
        }
        System.setOut(System.err);
        PlainAdapter adapter = new PlainAdapter();
        DataSource database = adapter.databases.get("a");
        Message.Handler handler = message -> adapter.work(JSON.readTree(message.body()), message.attempt());
        adapter.synod.consume("events", database, 4, Duration.ofSeconds(21), handler);
        adapter.synod.consume("transactions", database, 4, Duration.ofSeconds(21), true, handler);
        adapter.synod.consume("hanging", database, 1, Duration.ofSeconds(1), handler);
        adapter.synod.consumeBatch("batches", database, 4, Duration.ofSeconds(21), adapter::consumeBatch);
        adapter.synod.startWorkers();
        if (INTEGRATION[0].equals("grpc")) Bank.serve(adapter);
        URI address = URI.create("http://" + System.getenv("LISTEN"));
        HttpServer server = HttpServer.create(new InetSocketAddress(address.getHost(), address.getPort()), 128);
        server.createContext("/join", exchange -> adapter.join(exchange, JoinMode.REQUIRED));
        server.createContext("/optional/join", exchange -> adapter.join(exchange, JoinMode.OPTIONAL));
        server.createContext("/read/join", exchange -> adapter.join(exchange, JoinMode.READ_ONLY));
        server.createContext("/stale/join", exchange -> adapter.join(exchange, JoinMode.READ_ONLY_STALE));
        server.createContext("/", adapter::serveUnmarked);
        server.setExecutor(Executors.newCachedThreadPool());
        server.start();
    }

    private void serveUnmarked(HttpExchange exchange) throws IOException {
        String path = exchange.getRequestURI().getPath();
        try {
            IncomingCall.checkUnmarkedRoute(path, exchange.getRequestHeaders()::getFirst, "use /join");
        } catch (SynodException error) {
            send(exchange, error.status(), error.getMessage());
            return;
        }
        JsonNode body = JSON.readTree(exchange.getRequestBody());
        send(exchange, 200, JSON.writeValueAsString(respond(path.substring(1), body)));
    }

    private void join(HttpExchange exchange, JoinMode mode) throws IOException {
        String route = exchange.getHttpContext().getPath();
        IncomingCall call;
        try {
            call = synod.join(exchange.getRequestMethod(), route, mode, exchange.getRequestHeaders()::getFirst);
        } catch (SynodException error) {
            send(exchange, error.status(), error.getMessage());
            return;
        }
        int status = 500;
        Throwable failure = null;
        try {
            status = work(JSON.readTree(exchange.getRequestBody()).path("ops"), 0);

        } catch (Exception error) {
            failure = error;
        }
        SynodException replacement = call.end(status, failure).orElse(null);
        if (call.votes() != null) exchange.getResponseHeaders().set(Transaction.VOTES_HEADER, call.votes());
        if (replacement == null) send(exchange, status, String.valueOf(failure));
        else send(exchange, replacement.status(), replacement.getMessage());
    }

    private static void send(HttpExchange exchange, int status, String body) throws IOException {
        try (exchange) {
            exchange.sendResponseHeaders(status, body.getBytes().length);
            exchange.getResponseBody().write(body.getBytes());
        }
    }

    @Override
    protected Committed<?> initiate(JsonNode ops, TransactionOptions options) throws Exception {
        return synod.transaction(options, () -> work(ops, 0));
    }

    @Override
    protected Connection connection(String database) {
        boolean isInSavepoint = database.equals("a") && savepointConnection.get() != null;
        return isInSavepoint ? savepointConnection.get() : ((RegisteredPool) databases.get(database)).enlist();
    }

    @Override
    protected void runInSavepoint(Work<?, Exception> work, boolean commits) throws Exception {
        Connection outer = savepointConnection.get();
        savepointConnection.set(connection("a"));
        try {
            super.runInSavepoint(work, commits);
        } finally {
            savepointConnection.set(outer);
        }
    }

    @Override
    protected void runLocalTransaction(String sql, String end) throws SQLException {
        Connection connection = connection("a");
        connection.setAutoCommit(false);
        execute(connection, sql);
        if (end.equals("commit")) connection.commit();
        if (end.equals("rollback")) connection.rollback();
    }

    @Override
    protected void enclose(String sql, Work<?, Exception> work) throws Exception {
        try (Connection connection = databases.get("a").getConnection()) {
            connection.setAutoCommit(false);
            try {
                execute(connection, sql);
                work.run();
            } finally {
                connection.rollback();
            }
        }
    }

    /** The JDK's executors have no hook, so the application guards its tasks. */
    @Override
    protected Executor executor() {
        return task -> ForkJoinPool.commonPool().execute(Synod.guardTask(task));
    }

    @Override
    protected void call(String url, String body, boolean discards) throws Exception {
        Transaction txn = Transaction.current().orElseThrow();
        OutgoingCall call = txn.beginCall("POST", url);
        var request = HttpRequest.newBuilder(URI.create(url))
                .timeout(call.timeout())
                .header("content-type", "application/json");
        call.headers().forEach(request::header);
        HttpResponse<String> response;
        try {
            response = http.send(
                    request.POST(HttpRequest.BodyPublishers.ofString(body)).build(),
                    HttpResponse.BodyHandlers.ofString());
        } catch (IOException error) {
            call.fail(error, true, null);
            if (!discards) throw error;
            txn.discard(error);
            return;
        }
        call.complete(
                response.statusCode(),
                response.headers().firstValue(Transaction.VOTES_HEADER).orElse(null));
        if (discards) txn.discard(call.id());
        else if (response.statusCode() != 200) throw new IllegalStateException(response.body());
    }

    @Override
    protected void callGrpc(String address, String ops, boolean discards) {
        ManagedChannel channel = Grpc.newChannelBuilder(address, InsecureChannelCredentials.create())
                .intercept(new SynodClientInterceptor())
                .build();
        try {
            ClientCalls.blockingUnaryCall(channel, Bank.MOVE, CallOptions.DEFAULT, ops);
        } catch (StatusRuntimeException error) {
            if (!discards) throw error;
            Transaction.current().orElseThrow().discard(error.getTrailers().get(SynodClientInterceptor.CALL_ID));
        } finally {
            channel.shutdown();
        }
    }

    /** A StringValue has the encoding of the request's first field. */
    private static final class Bank implements MethodDescriptor.Marshaller<String> {
        static final MethodDescriptor<String, String> MOVE = MethodDescriptor.newBuilder(new Bank(), new Bank())
                .setType(MethodDescriptor.MethodType.UNARY)
                .setFullMethodName("bank.v1.Bank/Move")
                .build();

        static void serve(PlainAdapter adapter) throws IOException {
            var service = ServerServiceDefinition.builder("bank.v1.Bank")
                    .addMethod(MOVE, ServerCalls.asyncUnaryCall((ops, response) -> {
                        try {
                            if (adapter.work(JSON.readTree(ops), 0) == IncomingCall.NO_RESPONSE) return;
                            response.onNext("");
                            response.onCompleted();
                        } catch (Exception error) {
                            response.onError(
                                    Status.fromThrowable(error).withCause(error).asException());
                        }
                    }));
            Grpc.newServerBuilderForPort(
                            URI.create("http://" + System.getenv("GRPC_LISTEN")).getPort(),
                            InsecureServerCredentials.create())
                    .addService(service.build())
                    .intercept(new SynodServerInterceptor(adapter.synod, MOVE))
                    .build()
                    .start();
        }

        @Override
        public InputStream stream(String value) {
            return StringValue.of(value).toByteString().newInput();
        }

        @Override
        public String parse(InputStream stream) {
            try {
                return StringValue.parseFrom(stream).getValue();
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }
}
