package example.synod;

import java.io.IOException;
import java.io.InterruptedIOException;
import java.net.http.HttpTimeoutException;
import java.time.Duration;
import java.util.HashMap;
import java.util.Map;

/**
 * The interface for an HTTP or RPC client: a request to a service that joins.
 *
 * <p>An integration calls {@link Transaction#beginCall}, sends the request with the {@link #headers} and without
 * following redirects, and then calls {@link #complete} or {@link #fail}, on any thread. Until then, the transaction
 * cannot commit.
 */
public final class OutgoingCall {
    private final Scope scope;
    private final Reply reply;

    OutgoingCall(Scope scope, Reply reply) {
        this.scope = scope;
        this.reply = reply;
        scope.ranStep = true;
        scope.savepoints.onCall(id());
    }

    /** Returns the id for {@link Transaction#discard(String)}. */
    public String id() {
        return reply.call;
    }

    /** Returns the headers to add to the request. */
    public Map<String, String> headers() {
        return new HashMap<>(reply.headers);
    }

    /** Returns the time until the transaction's deadline. */
    public Duration timeout() {
        return Duration.ofMillis(Math.max(scope.remainingMs(), 1));
    }

    /**
     * Reports the response after its whole body. Any status but 2xx prevents the commit, as does a callee that refuses
     * with a 2xx status.
     *
     * @param votes the value of {@link Transaction#VOTES_HEADER}, or null
     * @throws OverlapException which the application must get in place of the response
     * @throws AbortedException if a successful response lacks valid votes. The callee may then have committed on its
     *     own.
     */
    public void complete(int status, String votes) {
        try {
            scope.request(new Request("result")
                    .with("call", id())
                    .with("status", status)
                    .with("votes", votes));
        } catch (AbortedException error) {
            identifyBy(error);
            throw error;
        }
    }

    /**
     * Reports a failure, which prevents the commit.
     *
     * @param error the exception that the application will get, and can pass to {@link Transaction#discard(Throwable)}
     * @param isRetryable whether a new transaction may succeed, as after a refused connection
     * @param votes the value of {@link Transaction#VOTES_HEADER} if there was a response, or null
     * @throws OverlapException which the application must get in place of the error
     */
    public void fail(Throwable error, boolean isRetryable, String votes) {
        identifyBy(error);
        Throwable reported = isRetryable ? new RetryableException(error.toString(), error) : error;
        Map<String, Object> described = scope.describe(reported);
        described.put("unsent", Channel.isUnsent(error));
        try {
            scope.request(new Request("result")
                    .with("call", id())
                    .with("error", described)
                    .with("votes", votes));
        } catch (OverlapException overlap) {
            identifyBy(overlap);
            throw overlap;
        } catch (AbortedException expected) {
            // The agent replies with the same error, and a call without a result prevents the commit too.
        }
    }

    /** Lets {@link Transaction#discard(Throwable)} find this call by an exception that the client has made for it. */
    public void identifyBy(Throwable error) {
        scope.failedCalls.put(error, id());
    }

    /** Returns whether a client's exception shows an outage. A timeout does not: the callee may just be slow. */
    public static boolean isOutage(Throwable error) {
        boolean isTimeout = error instanceof InterruptedIOException || error instanceof HttpTimeoutException;
        return error instanceof IOException && !isTimeout;
    }
}
