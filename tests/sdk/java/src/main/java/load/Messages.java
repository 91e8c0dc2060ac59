package load;

import static java.nio.charset.StandardCharsets.US_ASCII;

import com.zaxxer.hikari.HikariDataSource;
import example.synod.Message;
import example.synod.RegisteredPool;
import example.synod.Synod;
import java.net.URI;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.SQLException;
import java.util.List;

/** The consumer of {@code ./tests/compare --messages}; see {@code tests/benchmarks/src/messages/service.rs}. */
public final class Messages {
    private static final String UPDATE =
            "UPDATE counters SET applied_count = applied_count + 1, number_sum = number_sum + ? WHERE id = ?";
    private static final int NUMBER_DIGITS = 10;

    public static void main(String[] arguments) throws Exception {
        var results = System.out;
        System.setOut(System.err);
        ((ch.qos.logback.classic.Logger) org.slf4j.LoggerFactory.getLogger("ROOT"))
                .setLevel(ch.qos.logback.classic.Level.WARN);
        String topic = System.getenv("TOPIC");
        int workerCount = Integer.parseInt(System.getenv("WORKERS"));
        // One connection for each worker, and the one that handlers leave free.
        RegisteredPool pool = open(workerCount + 1);
        try (Synod synod = Synod.builder().build()) {
            if (System.getenv("HANDLER").equals("batch")) {
                synod.consumeBatch(topic, pool, workerCount, messages -> apply(pool, messages));
            } else {
                synod.consume(topic, pool, workerCount, message -> apply(pool, List.of(message)));
            }
            synod.startWorkers();
            results.println("ready");
            System.in.readAllBytes();
        }
    }

    private static RegisteredPool open(int size) {
        URI url = URI.create(System.getenv("DATABASE_URL"));
        HikariDataSource pool = new HikariDataSource();
        pool.setJdbcUrl("jdbc:postgresql://" + url.getHost() + ":" + url.getPort() + url.getPath());
        pool.setUsername(url.getUserInfo());
        pool.setMaximumPoolSize(size);
        return Synod.register(pool);
    }

    private static void apply(RegisteredPool pool, List<Message> messages) throws SQLException {
        try (Connection connection = pool.enlist();
                PreparedStatement statement = connection.prepareStatement(UPDATE)) {
            for (Message message : messages) {
                statement.setLong(1, Long.parseLong(new String(message.body(), 0, NUMBER_DIGITS, US_ASCII)));
                statement.setInt(2, Integer.parseInt(new String(message.key(), US_ASCII)));
                statement.executeUpdate();
            }
        }
    }
}
