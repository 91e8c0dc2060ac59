package example.synod;

import java.util.Map;
import java.util.function.BiConsumer;

/** Observes every {@link Scope}, for traces and metrics. */
@FunctionalInterface
public interface ScopeListener {
    /**
     * Runs before a scope opens, on its thread. It may throw to prevent that.
     *
     * @param name the topic, step or route, or null
     * @param traceHeaders the W3C trace context, which a consumer or step reads, and the other kinds write
     * @return what runs after the scope, with its gtid and its error, each of which may be null
     */
    BiConsumer<String, Throwable> beforeScope(Scope.Kind kind, String name, Map<String, String> traceHeaders);
}
