package shop;

import com.sun.net.httpserver.HttpExchange;
import java.io.IOException;
import java.net.HttpURLConnection;
import java.sql.SQLException;

/** What differs between a service that uses Synod and one that uses Seata. */
interface TransactionManager {
    interface Work {
        void run() throws Exception;
    }

    /** Runs the work in a new global transaction, and returns once that has committed in all databases. */
    void initiate(Work work) throws Exception;

    /** Runs a database's part of a purchase as a branch of the current transaction. */
    void buy(Database database, int customer) throws SQLException;

    /** Sends a request as part of the current transaction, and returns the response's status. */
    int call(HttpURLConnection request) throws IOException;

    /** Runs the work in the transaction that a request carries. The caller sends the response. */
    void join(HttpExchange exchange, Work work) throws Exception;
}
