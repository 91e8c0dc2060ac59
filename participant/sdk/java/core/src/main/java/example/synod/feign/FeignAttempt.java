package example.synod.feign;

import example.synod.OutgoingCall;
import example.synod.Transaction;
import feign.Client;
import feign.Request;
import feign.Response;
import java.io.EOFException;
import java.io.IOException;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.TimeUnit;

/**
 * One request of a {@link FeignInvocation}. A load balancer below it may send duplicates, of which only the one whose
 * votes arrive here commits.
 */
final class FeignAttempt {
    private final OutgoingCall call;

    // Both are null while the request is running.
    private volatile Response received;
    private volatile Exception failure;

    FeignAttempt(OutgoingCall call) {
        this.call = call;
    }

    String id() {
        return call.id();
    }

    Response send(Client client, Request request, Request.Options options) throws IOException {
        try (Response response = client.execute(withContext(request), restrict(options))) {
            byte[] body = readBody(request, response);
            received = response;

            // A handler that forwards this response must not forward the votes as its own.
            Map<String, Collection<String>> headers = copyOf(response.headers());
            headers.remove(Transaction.VOTES_HEADER);
            headers.put(Transaction.CALL_HEADER, List.of(call.id()));
            return response.toBuilder().headers(headers).body(body).build();
        } catch (IOException | RuntimeException error) {
            failure = error;
            throw error;
        }
    }

    /**
     * Reports what has arrived so far to the agent.
     *
     * @param error why the caller does not get the callee's result, or null if it does
     */
    void report(Throwable error) {
        if (error != null) call.identifyBy(error);
        Response response = received;
        if (response == null) {
            Throwable cause = Objects.requireNonNullElse(failure, error);
            call.fail(cause, OutgoingCall.isOutage(cause), null);
            return;
        }
        String votes = response.headers().getOrDefault(Transaction.VOTES_HEADER, List.of()).stream()
                .findFirst()
                .orElse(null);
        boolean isUnusedSuccess = error != null && response.status() / 100 == 2;
        if (isUnusedSuccess) call.fail(error, false, votes);
        else call.complete(response.status(), votes);
    }

    private Request withContext(Request request) {
        Map<String, Collection<String>> headers = copyOf(request.headers());
        // The application's own span is a closer parent.
        call.headers().forEach((name, value) -> headers.putIfAbsent(name, List.of(value)));
        return Request.create(
                request.httpMethod(),
                request.url(),
                headers,
                request.body(),
                request.charset(),
                request.requestTemplate());
    }

    /** Turns redirects off, and limits the read timeout to the deadline. */
    private Request.Options restrict(Request.Options options) {
        long timeoutMs = call.timeout().toMillis();
        if (options.readTimeoutMillis() > 0) timeoutMs = Math.min(timeoutMs, options.readTimeoutMillis());
        return new Request.Options(
                options.connectTimeout(), options.connectTimeoutUnit(), timeoutMs, TimeUnit.MILLISECONDS, false);
    }

    private static byte[] readBody(Request request, Response response) throws IOException {
        if (response.body() == null) return null;
        byte[] body = response.body().asInputStream().readAllBytes();

        // On older JDKs, Feign's default client takes a lost connection for the end of the body.
        Integer length = response.body().length();
        boolean lengthIsOfBody = request.httpMethod() != Request.HttpMethod.HEAD
                && !response.headers().containsKey("content-encoding");
        if (lengthIsOfBody && length != null && body.length < length) {
            throw new EOFException("the response ended after " + body.length + " of " + length + " bytes");
        }
        return body;
    }

    private static Map<String, Collection<String>> copyOf(Map<String, Collection<String>> headers) {
        Map<String, Collection<String>> copy = new TreeMap<>(String.CASE_INSENSITIVE_ORDER);
        copy.putAll(headers);
        return copy;
    }
}
