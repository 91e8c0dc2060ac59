package example.synod.spring;

import example.synod.Event;
import example.synod.Scope;
import example.synod.StandIn;
import example.synod.Synod;
import example.synod.UsageException;
import javax.sql.DataSource;
import org.springframework.dao.InvalidDataAccessResourceUsageException;
import org.springframework.jdbc.BadSqlGrammarException;
import org.springframework.jdbc.core.ConnectionCallback;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Publishes messages in the thread's transaction, which may be global or local. The primary data source has such a
 * bean.
 */
public final class Outbox {
    private final Synod synod;
    private final JdbcTemplate jdbc;

    /** Creates the outbox of a data source. */
    public Outbox(Synod synod, DataSource dataSource) {
        this.synod = synod;
        this.jdbc = new JdbcTemplate(dataSource);
    }

    /** Publishes a message if the transaction commits. It fails while the topic has no subscription. */
    public void publish(Event event) {
        synod.requireEnabled();
        if (Scope.current() == null && !TransactionSynchronizationManager.hasResource(jdbc.getDataSource())) {
            throw new UsageException(
                    "publishing needs a transaction on the outbox's data source; make the method @Transactional");
        }
        try {
            jdbc.execute((ConnectionCallback<Void>) connection -> {
                // The template's proxy would hide that the connection is a mock.
                boolean isMock = StandIn.passesThrough(jdbc.getDataSource());
                synod.publish(isMock ? DataSourceUtils.getTargetConnection(connection) : connection, event);
                return null;
            });
        } catch (BadSqlGrammarException error) {
            // Its message is only "bad SQL grammar", and omits the reason, such as a topic without a consumer.
            throw new InvalidDataAccessResourceUsageException(error.getCause().getMessage(), error.getCause());
        }
    }
}
