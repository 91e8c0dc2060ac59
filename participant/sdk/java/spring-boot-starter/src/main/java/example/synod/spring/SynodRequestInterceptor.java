package example.synod.spring;

import example.synod.OutgoingCall;
import example.synod.Transaction;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpRequest;
import org.springframework.http.HttpStatusCode;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;

/**
 * Passes the thread's transaction on, for a {@code RestClient} or {@code RestTemplate} that calls routes that join. It
 * reads the whole response. Any status but 2xx prevents the commit, unless the call is
 * {@linkplain Transaction#discard discarded}. Other requests pass unchanged.
 *
 * <p>An interceptor cannot change the client's settings: give it a read timeout, and turn off its redirects.
 */
public final class SynodRequestInterceptor implements ClientHttpRequestInterceptor {
    /** The attribute of a request whose call is open. A second interceptor would take the votes of the first. */
    private static final String IN_CALL = SynodRequestInterceptor.class.getName();

    @Override
    public ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution execution)
            throws IOException {
        Transaction txn = Transaction.current().orElse(null);
        if (txn == null || request.getAttributes().containsKey(IN_CALL)) return execution.execute(request, body);
        OutgoingCall call = txn.beginCall(request.getMethod().name(), request.getMethod() + " " + request.getURI());
        call.headers().forEach((name, value) -> {
            // The application's own span is a closer parent.
            if (name.equals(Transaction.CONTEXT_HEADER) || request.getHeaders().getFirst(name) == null) {
                request.getHeaders().set(name, value);
            }
        });
        BufferedResponse buffered;
        String votes;
        request.getAttributes().put(IN_CALL, true);
        try (ClientHttpResponse response = execution.execute(request, body)) {
            votes = response.getHeaders().getFirst(Transaction.VOTES_HEADER);
            buffered = new BufferedResponse(
                    response.getStatusCode(),
                    response.getStatusText(),
                    withoutVotes(response.getHeaders()),
                    response.getBody().readAllBytes());
        } catch (IOException | RuntimeException error) {
            call.fail(error, OutgoingCall.isOutage(error), null);
            throw error;
        } finally {
            // An outer interceptor may repeat the request.
            request.getAttributes().remove(IN_CALL);
        }
        call.complete(buffered.getStatusCode.value(), votes);
        buffered.getHeaders.set(Transaction.CALL_HEADER, call.id());
        return buffered;
    }

    /** A handler that forwards the response must not forward the votes as its own. */
    private static HttpHeaders withoutVotes(HttpHeaders headers) {
        HttpHeaders copy = new HttpHeaders();
        headers.forEach((name, values) -> {
            if (!name.equalsIgnoreCase(Transaction.VOTES_HEADER)) copy.addAll(name, values);
        });
        return copy;
    }

    private record BufferedResponse(
            HttpStatusCode getStatusCode, String getStatusText, HttpHeaders getHeaders, InputStream getBody)
            implements ClientHttpResponse {
        BufferedResponse(HttpStatusCode status, String text, HttpHeaders headers, byte[] body) {
            this(status, text, headers, new ByteArrayInputStream(body));
        }

        @Override
        public void close() {}
    }
}
