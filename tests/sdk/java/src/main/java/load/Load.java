package load;

import adapter.Operations;
import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.TransactionOptions;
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

/** The load generator of {@code ./tests/compare --sdk}; see {@code tests/benchmarks/src/sdk.rs}. */
public final class Load {
    private static final boolean IS_POSTGRES =
            System.getenv("SYNOD_DATABASES__SALES__URL").startsWith("postgres");
    private static final RegisteredPool SALES = open("sales");
    private static final RegisteredPool WAREHOUSE = open("warehouse");
    private static final Synod SYNOD = Synod.builder().build();
    private static final AtomicLong PURCHASE_COUNT = new AtomicLong();

    public static void main(String[] arguments) throws Exception {
        var results = System.out;
        System.setOut(System.err);
        ((ch.qos.logback.classic.Logger) org.slf4j.LoggerFactory.getLogger("ROOT"))
                .setLevel(ch.qos.logback.classic.Level.WARN);
        ExecutorService threads = Executors.newFixedThreadPool(16);
        for (Scanner input = new Scanner(System.in); input.hasNextLine(); ) {
            boolean isBare = input.nextLine().equals("bare");
            long beganAt = System.nanoTime();
            List<Callable<Integer>> customers = IntStream.range(0, 16)
                    .<Callable<Integer>>mapToObj(customer -> () -> {
                        int count = 0;
                        for (; System.nanoTime() - beganAt < 1e9; count++) {
                            if (isBare) bare(customer);
                            else throughSynod(customer);
                        }
                        return count;
                    })
                    .toList();
            int total = 0;
            for (Future<Integer> count : threads.invokeAll(customers)) total += count.get();
            results.println(List.of(total, (System.nanoTime() - beganAt) / 1e9));
        }
        threads.shutdown();
    }

    private static RegisteredPool open(String name) {
        String url = System.getenv("SYNOD_DATABASES__" + name.toUpperCase(Locale.ROOT) + "__URL");
        // One connection for each customer, and the one that branches leave free.
        return Synod.register(Operations.pool(IS_POSTGRES ? "postgresql" : "mariadb", url, 17), name);
    }

    private static void throughSynod(int customer) throws SQLException {
        SYNOD.transaction(TransactionOptions.DEFAULTS.withMaxAttempts(20), () -> {
            try (Connection sales = SALES.enlist();
                    Connection warehouse = WAREHOUSE.enlist()) {
                buy(sales, warehouse, customer);
                return null;
            }
        });
    }

    /** As the drivers' XAResource does it. */
    private static void bare(int customer) throws SQLException {
        String name = "'java-" + PURCHASE_COUNT.incrementAndGet() + "'";
        try (Connection sales = SALES.getConnection();
                Connection warehouse = WAREHOUSE.getConnection()) {
            List<Connection> both = List.of(sales, warehouse);
            for (Connection connection : both) {
                if (IS_POSTGRES) connection.setAutoCommit(false);
                else run(connection, "XA START " + name);
            }
            buy(sales, warehouse, customer);
            for (Connection connection : both) {
                if (!IS_POSTGRES) run(connection, "XA END " + name);
                run(connection, (IS_POSTGRES ? "PREPARE TRANSACTION " : "XA PREPARE ") + name);
                connection.setAutoCommit(true);
            }
            for (Connection connection : both) {
                run(connection, (IS_POSTGRES ? "COMMIT PREPARED " : "XA COMMIT ") + name);
            }
        }
    }

    private static void buy(Connection sales, Connection warehouse, int customer) throws SQLException {
        update(sales, "INSERT INTO orders (customer, item) VALUES (?, 0)", customer);
        update(sales, "UPDATE customers SET spent = spent + 5 WHERE id = ?", customer);
        update(warehouse, "INSERT INTO movements (customer, item) VALUES (?, 0)", customer);
        update(warehouse, "UPDATE stock SET quantity = quantity - 1 WHERE item = ?", customer);
    }

    private static void update(Connection connection, String sql, int customer) throws SQLException {
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            statement.setInt(1, customer);
            statement.execute();
        }
    }

    private static void run(Connection connection, String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.execute(sql);
        }
    }
}
