package example.synod;

import java.util.Map;

/** Observes every {@link Scope}, for traces and metrics. */
@FunctionalInterface
public interface ScopeListener {
    /**
     * Runs before a scope opens, on its thread. It may throw to prevent that.
     *
     * @param kind {@code CONSUMER} also for a transactional consumer
     * @param name the topic, step or route, or null
     * @param traceHeaders the W3C trace context, which a consumer or step reads, and the other kinds write
     * @return what runs after the scope
     */
    Completion beforeScope(Scope.Kind kind, String name, Map<String, String> traceHeaders);

    /** Observes the end of one scope. */
    @FunctionalInterface
    interface Completion {
        /**
         * Runs after the scope, on its thread.
         *
         * @param gtid the transaction's id, or null for a plain handler and for a scope that could not open
         * @param error what the scope's caller gets, or null. A scope that has committed can have one too.
         */
        void afterScope(String gtid, Scope.Outcome outcome, Throwable error);
    }
}
