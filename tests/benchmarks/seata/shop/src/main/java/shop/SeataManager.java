package shop;

import com.sun.net.httpserver.HttpExchange;
import io.seata.core.context.RootContext;
import io.seata.rm.RMClient;
import io.seata.rm.datasource.xa.DataSourceProxyXA;
import io.seata.tm.TMClient;
import io.seata.tm.api.GlobalTransaction;
import io.seata.tm.api.GlobalTransactionContext;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.EnumMap;
import java.util.List;
import java.util.Map;
import javax.sql.DataSource;

/** Seata in XA mode, through its plain API, which does less work than its annotations. */
final class SeataManager implements TransactionManager {
    private static final String GROUP = "default_tx_group";

    private final Map<Database, DataSource> pools = new EnumMap<>(Database.class);

    SeataManager(String service, List<Database> databases) {
        TMClient.init(service, GROUP);
        RMClient.init(service, GROUP);
        for (Database database : databases) pools.put(database, new DataSourceProxyXA(database.openPool()));
    }

    /** An error ends the benchmark, so nothing is rolled back. */
    @Override
    public void initiate(Work work) throws Exception {
        GlobalTransaction txn = GlobalTransactionContext.createNew();
        txn.begin();
        work.run();
        txn.commit();
    }

    @Override
    public void buy(Database database, int customer) throws SQLException {
        try (Connection connection = pools.get(database).getConnection()) {
            // Otherwise each statement would be a branch of its own.
            connection.setAutoCommit(false);
            database.buy(connection, customer);
            // This prepares the branch.
            connection.commit();
        }
    }

    @Override
    public int call(HttpURLConnection request) throws IOException {
        request.setRequestProperty(RootContext.KEY_XID, RootContext.getXID());
        return request.getResponseCode();
    }

    @Override
    public void join(HttpExchange exchange, Work work) throws Exception {
        RootContext.bind(exchange.getRequestHeaders().getFirst(RootContext.KEY_XID));
        try {
            work.run();
        } finally {
            RootContext.unbind();
        }
    }
}
