package example.synod.spring;

import example.synod.OutgoingCall;
import example.synod.Transaction;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.io.InterruptedIOException;
import java.net.http.HttpTimeoutException;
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
    @Override
    public ClientHttpResponse intercept(HttpRequest request, byte[] body, ClientHttpRequestExecution execution)
            throws IOException {
        Transaction txn = Transaction.current().orElse(null);
        if (txn == null) return execution.execute(request, body);
        OutgoingCall call = txn.beginCall(request.getMethod().name(), request.getMethod() + " " + request.getURI());
        call.headers().forEach((name, value) -> {
            // The application's own span is a closer parent.
            if (name.equals(Transaction.CONTEXT_HEADER) || !request.getHeaders().containsHeader(name)) {
                request.getHeaders().set(name, value);
            }
        });
        BufferedResponse buffered;
        try (ClientHttpResponse response = execution.execute(request, body)) {
            buffered = new BufferedResponse(
                    response.getStatusCode(),
                    response.getStatusText(),
                    HttpHeaders.copyOf(response.getHeaders()),
                    response.getBody().readAllBytes());
        } catch (IOException | RuntimeException error) {
            boolean isOutage = error instanceof IOException
                    && !(error instanceof InterruptedIOException || error instanceof HttpTimeoutException);
            call.fail(error, isOutage, null);
            throw error;
        }
        call.complete(buffered.getStatusCode.value(), buffered.getHeaders.getFirst(Transaction.VOTES_HEADER));
        // A handler that forwards this response must not forward the votes as its own.
        buffered.getHeaders.remove(Transaction.VOTES_HEADER);
        buffered.getHeaders.set(Transaction.CALL_HEADER, call.id());
        return buffered;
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
