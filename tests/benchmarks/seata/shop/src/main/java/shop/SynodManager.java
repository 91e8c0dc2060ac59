package shop;

import com.sun.net.httpserver.HttpExchange;
import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.OutgoingCall;
import example.synod.RegisteredPool;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.EnumMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;

/** Synod's SDK, with its default settings. */
final class SynodManager implements TransactionManager {
    private final Synod synod = Synod.builder().build();
    private final Map<Database, RegisteredPool> pools = new EnumMap<>(Database.class);

    SynodManager(List<Database> databases) {
        for (Database database : databases) {
            pools.put(database, Synod.register(database.openPool(), database.lowerCaseName()));
        }
    }

    @Override
    public void initiate(Work work) throws Exception {
        synod.transaction(() -> {
            work.run();
            return null;
        });
    }

    @Override
    public void buy(Database database, int customer) throws SQLException {
        try (Connection connection = pools.get(database).enlist()) {
            database.buy(connection, customer);
        }
    }

    @Override
    public int call(HttpURLConnection request) throws IOException {
        Transaction txn = Transaction.current().orElseThrow();
        OutgoingCall call =
                txn.beginCall(request.getRequestMethod(), request.getURL().toString());
        call.headers().forEach(request::setRequestProperty);
        int status = request.getResponseCode();
        call.complete(status, request.getHeaderField(Transaction.VOTES_HEADER));
        return status;
    }

    @Override
    public void join(HttpExchange exchange, Work work) {
        String route = exchange.getHttpContext().getPath();
        IncomingCall call = synod.join(
                exchange.getRequestMethod(), route, JoinMode.REQUIRED, exchange.getRequestHeaders()::getFirst);
        try {
            work.run();
        } catch (Exception error) {
            call.end(HttpURLConnection.HTTP_INTERNAL_ERROR, error);
            throw new IllegalStateException(error);
        }
        Optional<SynodException> failure = call.end(HttpURLConnection.HTTP_NO_CONTENT, null);
        if (failure.isPresent()) throw failure.get();
        exchange.getResponseHeaders().set(Transaction.VOTES_HEADER, call.votes());
    }
}
