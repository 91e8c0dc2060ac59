package load;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.TransactionOptions;
import java.net.URI;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.List;
import java.util.Locale;
import java.util.Scanner;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.IntStream;
import javax.sql.DataSource;

/**
 * The load generator of {@code ./tests/compare --sdk}; see {@code tests/benchmarks/src/sdk.rs}. With {@code --older}, it
 * is also built with that commit's SDK.
 */
public final class Load {
    private static final String SERVER = System.getenv("SERVER");
    private static final boolean IS_POSTGRES = SERVER.equals("postgres");
    private static final Database SALES = open(
            "sales",
            "INSERT INTO orders (customer, item) VALUES (?, 0)",
            "UPDATE customers SET spent = spent + 5 WHERE id = ?");
    private static final Database WAREHOUSE = open(
            "warehouse",
            "INSERT INTO movements (customer, item) VALUES (?, 0)",
            "UPDATE stock SET quantity = quantity - 1 WHERE item = ?");
    // Each line of a large order runs all statements of a purchase.
    private static final int ORDER_LINE_COUNT = 5;
    private static final Synod SYNOD = Synod.builder().build();
    private static final AtomicLong PURCHASE_COUNT = new AtomicLong();
    private static final ExecutorService THREADS = Executors.newCachedThreadPool();

    /** The baselines use the plain pool, so they do not pay for the registered one's guard. */
    private record Database(DataSource plain, RegisteredPool registered, List<String> statements) {
        void buy(Connection connection, int customer, int lineCount) throws SQLException {
            for (int line = 0; line < lineCount; line++) {
                for (String sql : statements) {
                    try (PreparedStatement statement = connection.prepareStatement(sql)) {
                        statement.setInt(1, customer);
                        statement.executeUpdate();
                    }
                }
            }
        }
    }

    private interface Purchase {
        void run(int customer) throws Exception;
    }

    private interface Phase {
        void run(Connection connection) throws SQLException;
    }

    public static void main(String[] arguments) throws Exception {
        var results = System.out;
        System.setOut(System.err);
        ((ch.qos.logback.classic.Logger) org.slf4j.LoggerFactory.getLogger("ROOT"))
                .setLevel(ch.qos.logback.classic.Level.WARN);
        try (Scanner input = new Scanner(System.in)) {
            while (input.hasNext()) results.println(runRound(input.next(), input.nextInt(), input.nextInt()));
        } finally {
            THREADS.shutdown();
        }
    }

    private static List<Number> runRound(String variant, int customerCount, int durationMs) throws Exception {
        Purchase purchase = switch (variant) {
            // A second thread shortens a lone purchase, but would only cost CPU time at full load.
            case "bare" -> customer -> bare(customer, 1, customerCount == 1);
            case "synod" -> customer -> throughSynod(List.of(SALES, WAREHOUSE), customer, 1);
            case "bare-order" -> customer -> bare(customer, ORDER_LINE_COUNT, false);
            case "synod-order" -> customer -> throughSynod(List.of(SALES, WAREHOUSE), customer, ORDER_LINE_COUNT);
            case "local" -> Load::local;
            case "one-database" -> customer -> throughSynod(List.of(SALES), customer, 1);
            default -> throw new IllegalArgumentException(variant);
        };
        long beganAt = System.nanoTime();
        List<Callable<Integer>> customers = IntStream.range(0, customerCount)
                .<Callable<Integer>>mapToObj(customer -> () -> {
                    int count = 0;
                    for (; System.nanoTime() - beganAt < durationMs * 1e6; count++) purchase.run(customer);
                    return count;
                })
                .toList();
        int total = 0;
        for (Future<Integer> count : THREADS.invokeAll(customers)) total += count.get();
        return List.of(total, (System.nanoTime() - beganAt) / 1e9);
    }

    private static Database open(String name, String... statements) {
        URI url = URI.create(System.getenv("SYNOD_DATABASES__" + name.toUpperCase(Locale.ROOT) + "__URL"));
        String driver = IS_POSTGRES ? "postgresql" : SERVER;
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:" + driver + "://" + url.getHost() + ":" + url.getPort() + url.getPath());
        pool.setUsername(url.getUserInfo());
        if (SERVER.equals("mysql")) pool.addDataSourceProperty("allowMultiQueries", "true");
        // One connection for each customer, and the one that branches leave free.
        pool.setMaximumPoolSize(17);
        return new Database(pool, Synod.register(pool, name), List.of(statements));
    }

    private static void throughSynod(List<Database> databases, int customer, int lineCount) throws SQLException {
        SYNOD.transaction(TransactionOptions.DEFAULTS.withMaxAttempts(20), () -> {
            for (Database database : databases) {
                try (Connection connection = database.registered.enlist()) {
                    database.buy(connection, customer, lineCount);
                }
            }
            return null;
        });
    }

    /** Sends the same statements as the drivers' XAResource. */
    private static void bare(int customer, int lineCount, boolean isParallel) throws Exception {
        String name = "'java-" + PURCHASE_COUNT.incrementAndGet() + "'";
        Phase prepare = connection -> {
            if (!IS_POSTGRES) run(connection, "XA END " + name);
            run(connection, (IS_POSTGRES ? "PREPARE TRANSACTION " : "XA PREPARE ") + name);
            if (IS_POSTGRES) connection.setAutoCommit(true);
        };
        Phase commit = connection -> run(connection, (IS_POSTGRES ? "COMMIT PREPARED " : "XA COMMIT ") + name);
        try (Connection sales = SALES.plain.getConnection();
                Connection warehouse = WAREHOUSE.plain.getConnection()) {
            for (Connection connection : List.of(sales, warehouse)) {
                if (IS_POSTGRES) connection.setAutoCommit(false);
                else run(connection, "XA START " + name);
            }
            SALES.buy(sales, customer, lineCount);
            WAREHOUSE.buy(warehouse, customer, lineCount);
            for (Phase phase : List.of(prepare, commit)) {
                Callable<?> other = () -> {
                    phase.run(warehouse);
                    return null;
                };
                if (isParallel) other = THREADS.submit(other)::get;
                phase.run(sales);
                other.call();
            }
        }
    }

    private static void local(int customer) throws SQLException {
        try (Connection sales = SALES.plain.getConnection()) {
            // On MySQL, restoring the autocommit mode would take another round trip.
            if (IS_POSTGRES) sales.setAutoCommit(false);
            else run(sales, "BEGIN");
            SALES.buy(sales, customer, 1);
            if (IS_POSTGRES) sales.commit();
            else run(sales, "COMMIT");
        }
    }

    private static void run(Connection connection, String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }
}
