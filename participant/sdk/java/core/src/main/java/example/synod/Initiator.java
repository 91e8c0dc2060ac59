package example.synod;

import java.util.HashMap;
import java.util.function.Supplier;

/** Runs the attempts of one transaction. The agent decides whether and when the work is repeated. */
final class Initiator {
    private final Synod synod;
    private final TransactionOptions options;
    private final long beganAtNs = System.nanoTime();
    private int attempts;
    private boolean ranStep;
    /** Whether another attempt may follow an abort. */
    private volatile boolean mayRetry;
    /** Null until an attempt has begun. */
    volatile Scope latestAttempt;

    Initiator(Synod synod, TransactionOptions options) {
        this.synod = synod;
        this.options = options;
    }

    <T, E extends Throwable> Committed<T> run(Work<T, E> work) throws E {
        try {
            return runAttempts(work);
        } catch (Throwable error) {
            // The step may have run in an earlier attempt than the one that has failed last.
            if (ranStep) SynodException.afterStep(error);
            throw error;
        } finally {
            mayRetry = false;
        }
    }

    /** Opens the scope of an attempt. Only a route that was called without a transaction has another mode than required. */
    void begin(Scope scope, JoinMode mode) {
        Supplier<Request> request = () -> mode.addTo(beginRequest(scope));
        boolean opensLazily = mode.isReadOnly() && StandIn.current() == null;
        scope.open(() -> opensLazily ? LazyChannel.open(synod.agent, request.get()) : sendWithBackoff(request));
        adopt(scope);
    }

    /** Makes an open scope the latest attempt. A transactional consumer's job opens one without {@code begin}. */
    void adopt(Scope scope) {
        scope.isRetry = attempts > 0;
        attempts++;
        scope.initiator = this;
        latestAttempt = scope;
    }

    Transaction.Outcome outcome() {
        // This is read first, because the latest attempt no longer changes once it is true.
        boolean isLastAttempt = !mayRetry;
        Scope.Outcome outcome = latestAttempt.outcome;
        if (outcome == null) return Transaction.Outcome.PENDING;
        return switch (outcome) {
            case COMMITTED -> Transaction.Outcome.COMMITTED;
            case ABORTED -> isLastAttempt ? Transaction.Outcome.ABORTED : Transaction.Outcome.PENDING;
            case UNKNOWN -> Transaction.Outcome.IN_DOUBT;
        };
    }

    private <T, E extends Throwable> Committed<T> runAttempts(Work<T, E> work) throws E {
        // In a local transaction's callback, the attempts do not see the state that the framework has on the thread.
        boolean unbindsFramework = ThreadState.get().isInLocalCallbacks;
        mayRetry = options.maxAttempts() > 1 && (unbindsFramework || synod.framework.allowsRetry());
        while (true) {
            Scope scope = new Scope(synod, Scope.Kind.INITIATOR, null, new HashMap<>());
            begin(scope, JoinMode.REQUIRED);
            try {
                T value = scope.run(work);
                return new Committed<>(value, scope.gtid, scope.isVisible());
            } catch (RetryableException error) {
                ranStep |= scope.ranStep;
                if (!mayRetry || !scope.canBeRetried() || !awaitRetry(error)) throw error;
            }
        }
    }

    /** Waits as long as the agent says, and returns whether to run the work again. */
    private boolean awaitRetry(RetryableException error) {
        try {
            Agent.Opening opening = sendWithBackoff(() -> retryRequest(error));
            synod.agent.release(opening.channel());
            Long delayMs = opening.reply().delayMs;
            return delayMs != null && Timers.sleep(delayMs);
        } catch (AbortedException unanswered) {
            error.addSuppressed(unanswered);
            return false;
        }
    }

    private Agent.Opening sendWithBackoff(Supplier<Request> request) {
        long untilTimeoutMs =
                options.timeout() == null ? Long.MAX_VALUE : options.timeout().toMillis() - Timers.elapsedMs(beganAtNs);
        return synod.agent.openWithBackoff(request, Math.min(Agent.UNREACHABLE_LIMIT_MS, untilTimeoutMs));
    }

    private Request beginRequest(Scope scope) {
        return new Request("begin")
                .with("deadline_ms", Timers.toMillis(options.deadline()))
                .with("timeout_ms", Timers.toMillis(options.timeout()))
                .with("elapsed_ms", Timers.elapsedMs(beganAtNs))
                .with("labels", options.labels())
                .with("route", options.name())
                .with("skip_visibility_wait", options.skipVisibilityWait())
                .with("headers", scope.traceHeaders)
                .with("retries", attempts)
                .with("previous", attempts == 0 ? null : latestAttempt.gtid);
    }

    private Request retryRequest(RetryableException error) {
        return new Request("retry")
                .with("attempts", attempts)
                .with("max_attempts", options.maxAttempts())
                .with("timeout_ms", Timers.toMillis(options.timeout()))
                .with("elapsed_ms", Timers.elapsedMs(beganAtNs))
                .with("ran_step", ranStep)
                .with("overloaded", RetryableException.OVERLOAD.equals(error.reason()));
    }
}
