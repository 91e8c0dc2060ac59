package example.synod.spring;

import example.synod.AfterCommitException;
import example.synod.InDoubtException;
import example.synod.RetryableException;
import example.synod.Scope;
import example.synod.ScopeListener;
import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.Kind;
import io.micrometer.observation.transport.ReceiverContext;
import io.micrometer.observation.transport.SenderContext;
import java.util.Locale;
import java.util.Map;
import java.util.function.Supplier;

/** Records each scope as the observation {@code synod.scope}. */
record SpringScopeListener(Supplier<ObservationRegistry> registry) implements ScopeListener {
    @Override
    public Completion beforeScope(Scope.Kind kind, String name, Map<String, String> traceHeaders) {
        String title = kind.name().toLowerCase(Locale.ROOT);
        Observation observation = Observation.createNotStarted(
                        "synod.scope", () -> context(kind, traceHeaders), registry.get())
                .contextualName("synod " + title + (name == null ? "" : " " + name))
                .lowCardinalityKeyValue("kind", title)
                .lowCardinalityKeyValue("name", name == null ? "none" : name)
                .lowCardinalityKeyValue("outcome", "unknown")
                .start();
        Observation.Scope current = observation.openScope();
        return (gtid, outcome, error) -> {
            current.close();
            if (gtid != null) observation.highCardinalityKeyValue("gtid", gtid);
            if (error != null) observation.error(error);
            observation
                    .lowCardinalityKeyValue("outcome", labelOf(outcome, error))
                    .stop();
        };
    }

    private static String labelOf(Scope.Outcome outcome, Throwable error) {
        if (error == null) return "success";
        if (outcome != Scope.Outcome.ABORTED && error instanceof InDoubtException) return "in_doubt";
        boolean hasVoted = outcome == Scope.Outcome.UNKNOWN && error instanceof AfterCommitException;
        if (outcome == Scope.Outcome.COMMITTED || hasVoted) return "success";
        return error instanceof RetryableException ? "retry" : "failure";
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
