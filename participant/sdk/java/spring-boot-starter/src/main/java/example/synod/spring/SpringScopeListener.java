package example.synod.spring;

import example.synod.InDoubtException;
import example.synod.RetryableException;
import example.synod.Scope;
import example.synod.ScopeListener;
import example.synod.UsageException;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.Kind;
import io.micrometer.observation.transport.ReceiverContext;
import io.micrometer.observation.transport.SenderContext;
import java.util.Locale;
import java.util.Map;
import java.util.function.BiConsumer;
import java.util.function.Supplier;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Separates a scope from the thread's other transactions, and records it as the observation {@code synod.scope}. */
record SpringScopeListener(Supplier<ObservationRegistry> registry) implements ScopeListener {
    @Override
    public BiConsumer<String, Throwable> beforeScope(Scope.Kind kind, String name, Map<String, String> traceHeaders) {
        if (TransactionSynchronizationManager.isActualTransactionActive()
                || TransactionSynchronizationManager.getResourceMap().values().stream()
                        .anyMatch(ConnectionHolder.class::isInstance)) {
            throw new UsageException(
                    "a global transaction cannot begin inside a local one; annotate the outermost @Transactional "
                            + "method, use REQUIRES_NEW with its manager, or remove @Transactional from the test");
        }
        HibernateSupport.disconnect();
        String title = kind.name().toLowerCase(Locale.ROOT);
        Observation observation = Observation.createNotStarted(
                        "synod.scope", () -> context(kind, traceHeaders), registry.get())
                .contextualName("synod " + title + (name == null ? "" : " " + name))
                .lowCardinalityKeyValue("kind", title)
                .lowCardinalityKeyValue("name", name == null ? "none" : name)
                .lowCardinalityKeyValue("outcome", "unknown")
                .start();
        Observation.Scope current = observation.openScope();
        return (gtid, error) -> {
            current.close();
            if (gtid != null) observation.highCardinalityKeyValue("gtid", gtid);
            if (error != null) observation.error(error);
            observation
                    .lowCardinalityKeyValue(
                            "outcome",
                            error == null
                                    ? "success"
                                    : error instanceof InDoubtException
                                            ? "in_doubt"
                                            : error instanceof RetryableException ? "retry" : "failure")
                    .stop();
            HibernateSupport.disconnect();
            if (error != null) HibernateSupport.clear();
        };
    }

    @Override
    public boolean needsLocalConnection() {
        return HibernateSupport.isAllocatingIds();
    }

    private static Observation.Context context(Scope.Kind kind, Map<String, String> headers) {
        if (kind == Scope.Kind.CONSUMER || kind == Scope.Kind.STEP) {
            var receiver = new ReceiverContext<Map<String, String>>(Map::get);
            receiver.setCarrier(headers);
            return receiver;
        }
        var sender = new SenderContext<Map<String, String>>(Map::put, Kind.CLIENT);
        sender.setCarrier(headers);
        return sender;
    }
}
