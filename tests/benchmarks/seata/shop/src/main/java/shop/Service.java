package shop;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.io.PrintStream;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.util.Arrays;
import java.util.List;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.IntStream;

/** A service of the comparison with Seata; see {@code tests/benchmarks/src/seata.rs}. */
public final class Service {
    private static final ExecutorService THREADS = Executors.newCachedThreadPool();
    /** Null unless the warehouse is another service. */
    private static final String WAREHOUSE_URL = System.getenv("WAREHOUSE_URL");

    private final TransactionManager manager;

    private Service(TransactionManager manager) {
        this.manager = manager;
    }

    public static void main(String[] arguments) throws Exception {
        PrintStream results = System.out;
        System.setOut(System.err);
        // The defaults would keep only five connections, and delay small responses.
        System.setProperty("http.maxConnections", "64");
        System.setProperty("sun.net.httpserver.nodelay", "true");

        List<Database> databases = Arrays.stream(Database.values())
                .filter(database -> database.url() != null)
                .toList();
        Service service = new Service(
                switch (System.getenv("SYSTEM")) {
                    case "Synod" -> new SynodManager(databases);
                    case "Seata" -> new SeataManager(System.getenv("SERVICE"), databases);
                    default -> throw new IllegalArgumentException("SYSTEM must be Synod or Seata");
                });
        if (!databases.contains(Database.SALES)) results.println(service.serveWarehouse());

        try (Scanner input = new Scanner(System.in)) {
            while (input.hasNext()) results.println(service.runRound(input.nextInt(), input.nextInt()));
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    private List<Number> runRound(int customerCount, int durationMs) throws Exception {
        long beganAt = System.nanoTime();
        List<Callable<Integer>> customers = IntStream.range(0, customerCount)
                .<Callable<Integer>>mapToObj(customer -> () -> {
                    int count = 0;
                    for (; System.nanoTime() - beganAt < durationMs * 1e6; count++) purchase(customer);
                    return count;
                })
                .toList();
        int total = 0;
        for (Future<Integer> count : THREADS.invokeAll(customers)) total += count.get();
        return List.of(total, (System.nanoTime() - beganAt) / 1e9);
    }

    private void purchase(int customer) throws Exception {
        manager.initiate(() -> {
            manager.buy(Database.SALES, customer);
            if (WAREHOUSE_URL == null) manager.buy(Database.WAREHOUSE, customer);
            else callWarehouse(customer);
        });
    }

    private void callWarehouse(int customer) throws IOException {
        var request = (HttpURLConnection)
                URI.create(WAREHOUSE_URL + "?" + customer).toURL().openConnection();
        request.setRequestMethod("POST");
        int status = manager.call(request);
        if (status != HttpURLConnection.HTTP_NO_CONTENT)
            throw new IOException("the warehouse responded with " + status);
    }

    /** Starts the warehouse's server, and returns the URL of its route. */
    private String serveWarehouse() throws IOException {
        HttpServer server = HttpServer.create(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0), 0);
        server.createContext("/reserve", this::reserve);
        server.setExecutor(THREADS);
        server.start();
        return "http://127.0.0.1:" + server.getAddress().getPort() + "/reserve";
    }

    private void reserve(HttpExchange exchange) throws IOException {
        int status = HttpURLConnection.HTTP_NO_CONTENT;
        try {
            // The server closes a connection whose request has not been read to its end.
            exchange.getRequestBody().close();
            int customer = Integer.parseInt(exchange.getRequestURI().getQuery());
            manager.join(exchange, () -> manager.buy(Database.WAREHOUSE, customer));
        } catch (Exception error) {
            error.printStackTrace();
            status = HttpURLConnection.HTTP_INTERNAL_ERROR;
        }
        try (exchange) {
            exchange.sendResponseHeaders(status, -1);
        }
    }
}
