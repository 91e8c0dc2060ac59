package example.synod.spring;

import example.synod.Event;
import example.synod.Scope;
import example.synod.StandIn;
import example.synod.Synod;
import example.synod.UsageException;
import java.util.List;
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
        publishMany(List.of(event));
    }

    /** Like {@link #publish}, for any number of messages in one statement. If one is invalid, none is published. */
    public void publishMany(List<Event> events) {
        synod.requireEnabled();
        if (Scope.current() == null && !TransactionSynchronizationManager.hasResource(jdbc.getDataSource())) {
            throw new UsageException(
                    "publishing needs a transaction on the outbox's data source; make the method @Transactional");
        }
        // Taking a connection would begin a branch.
        if (events.isEmpty()) return;
        try {
            jdbc.execute((ConnectionCallback<Void>) connection -> {
                // The template's proxy would hide that the connection is a mock.
                boolean isMock = StandIn.passesThrough(jdbc.getDataSource());
                synod.publishMany(isMock ? DataSourceUtils.getTargetConnection(connection) : connection, events);
                return null;
            });
        } catch (BadSqlGrammarException error) {
            // Its message is only "bad SQL grammar", and omits the reason, such as a topic without a consumer.
            throw new InvalidDataAccessResourceUsageException(error.getCause().getMessage(), error.getCause());
        }
    }
}
