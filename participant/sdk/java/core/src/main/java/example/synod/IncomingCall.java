package example.synod;

import java.io.IOException;
import java.util.Optional;
import java.util.function.UnaryOperator;

/**
 * The interface for a server framework: a request that is part of its caller's transaction.
 *
 * <p>An integration sees every request before its handler. If the route is not marked to join, it calls
 * {@link #checkUnmarkedRoute}. Otherwise it does the following, on one thread:
 *
 * <ol>
 *   <li>Call {@link Synod#join}, and hide {@link Transaction#CONTEXT_HEADER} from the handler.
 *   <li>Run the handler, and hold its response.
 *   <li>Call {@link #end}, and send the response or the error with the {@link #votes}.
 * </ol>
 */
public final class IncomingCall {
    /** The status of a handler that has set neither a status nor a body. */
    public static final int NO_RESPONSE = 0;

    private final Scope scope;

    IncomingCall(Scope scope) {
        this.scope = scope;
    }

    /**
     * Rejects a request that carries a transaction to a route that does not join, whose handler would commit on its
     * own.
     *
     * @param route the route's pattern or its handler's name
     * @param header returns a header of the request, or null
     * @param remedy how to mark a route in this framework, such as "add @SynodJoin to it"
     * @throws AbortedException with the status 400
     */
    public static void checkUnmarkedRoute(String route, UnaryOperator<String> header, String remedy) {
        if (header.apply(Transaction.CONTEXT_HEADER) == null) return;
        String message = "the request carries a transaction, but " + route + " does not join; " + remedy
                + ", or call it outside the transaction"
                + "; see https://synod.example/blob/main/coordinator/docs/develop/java/mistakes.md#not-marking-a-route";
        throw new AbortedException(message, 400, null, null);
    }

    /**
     * Prepares the work and votes to commit if the status is 2xx and there is no error. Otherwise rolls it back.
     * A request without a transaction commits or aborts its own instead of voting, and also commits with 3xx.
     *
     * <p>A 2xx response with an error, or after {@link Transaction#setRollbackOnly}, is a refusal. Only an overlap or
     * a deadlock replaces it.
     *
     * @param status the HTTP status of the held response, or {@link #NO_RESPONSE}
     * @param error the handler's exception, even if the framework has turned it into a response, or null
     * @return the error to send in place of the handler's response, if Synod knows more than the handler, or if a proxy would repeat a step after that response.
     *     It is {@linkplain SynodException#conceal concealed} if the request has carried no transaction.
     */
    public Optional<SynodException> end(int status, Throwable error) {
        Optional<SynodException> replacement = endScope(status, error);
        return scope.kind() == Scope.Kind.INITIATOR ? replacement.map(SynodException::conceal) : replacement;
    }

    private Optional<SynodException> endScope(int status, Throwable error) {
        // A browser takes the redirect after its POST for a success, but a transaction's caller does not.
        boolean claimsSuccess = status / 100 == 2 || (status / 100 == 3 && scope.kind() == Scope.Kind.INITIATOR);
        Throwable failure = error;
        if (failure == null && status == NO_RESPONSE) {
            failure = new UsageException(
                    "the handler returned without responding; set a status or write a body before it returns");
        } else if (failure == null && !claimsSuccess) {
            failure = new IOException("status " + status);
        } else if (failure == null && scope.isRollbackOnly) {
            failure = Scope.requestedRollback();
        }
        boolean isRefusal = claimsSuccess && failure != null;

        if (status == 502 || status == 503) {
            failure = new RetryableException((String) scope.describe(failure).get("message"), failure);
        }
        boolean isRepeatedByProxies = SynodException.isRepeatedByProxies(status);

        try {
            scope.leave(failure);
            return Optional.empty();
        } catch (OverlapException overlap) {
            return Optional.of(overlap);
        } catch (SynodException own) {
            if (scope.outcome == Scope.Outcome.COMMITTED) {
                // As in a callee, a failed hook does not change the response.
                scope.reportFailedHook(own);
                return Optional.empty();
            }
            if (scope.ending.overridesResponse()) return Optional.of(own);
            if (isRefusal && canSendRefusal()) return Optional.empty();
            if (isRepeatedByProxies) return scope.ranStep ? Optional.of(own) : Optional.empty();
            boolean isDeliberateRejection = !claimsSuccess && status != NO_RESPONSE && status != 500;
            return isDeliberateRejection ? Optional.empty() : Optional.of(own);
        } catch (Throwable other) {
            if (isRefusal && canSendRefusal()) return Optional.empty();
            if (isRepeatedByProxies && scope.ranStep) {
                return Optional.of(new AbortedException("status " + status + " after a step", 500, null, other));
            }
            if (!claimsSuccess && status != NO_RESPONSE) return Optional.empty();
            String message = "the handler failed and has rolled back, but set no error status; respond with 4xx or 5xx";
            return Optional.of(new AbortedException(message, 500, null, other));
        }
    }

    /** Returns the value of {@link Transaction#VOTES_HEADER} for the response, also after an error, or null. */
    public String votes() {
        return scope.ending.headers.get(Transaction.VOTES_HEADER);
    }

    /** A caller would take a 2xx response without votes for that of a service which has committed on its own. */
    private boolean canSendRefusal() {
        return scope.kind() == Scope.Kind.INITIATOR || votes() != null;
    }
}
