package example.synod.spring;

import example.synod.IncomingCall;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.UsageException;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Collections;
import java.util.Enumeration;
import java.util.Map;
import org.springframework.web.filter.OncePerRequestFilter;
import org.springframework.web.method.HandlerMethod;
import org.springframework.web.servlet.DispatcherServlet;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.util.ContentCachingResponseWrapper;
import tools.jackson.databind.json.JsonMapper;

/** Implements {@link SynodJoin}. Only an interceptor knows the route, and only a filter sees the final response. */
final class JoinFilter extends OncePerRequestFilter implements HandlerInterceptor {
    private static final String RESPONSE = JoinFilter.class.getName();

    private final Synod synod;

    JoinFilter(Synod synod) {
        this.synod = synod;
    }

    @Override
    public boolean preHandle(HttpServletRequest request, HttpServletResponse response, Object handler)
            throws IOException {
        if (!(handler instanceof HandlerMethod method) || !method.hasMethodAnnotation(SynodJoin.class)) return true;
        HeldResponse held = (HeldResponse) request.getAttribute(RESPONSE);
        if (held != null && held.call != null) return true; // It has joined already.
        try {
            String route = String.valueOf(request.getAttribute(HandlerMapping.BEST_MATCHING_PATTERN_ATTRIBUTE));
            // Without the filter, there is no context, and the agent rejects this.
            IncomingCall call =
                    synod.join(request.getMethod(), route, name -> held == null ? null : request.getHeader(name));
            held.call = call;
            return true;
        } catch (SynodException error) {
            sendProblem(response, error);
            return false;
        }
    }

    @Override
    protected boolean shouldNotFilter(HttpServletRequest request) {
        return request.getHeader(Transaction.CONTEXT_HEADER) == null;
    }

    @Override
    protected void doFilterInternal(HttpServletRequest request, HttpServletResponse response, FilterChain chain)
            throws ServletException, IOException {
        HeldResponse held = new HeldResponse(response);
        request.setAttribute(RESPONSE, held);
        try {
            chain.doFilter(new JoinedRequest(request, held), held);
        } catch (ServletException | IOException | RuntimeException | Error error) {
            Throwable failure =
                    error instanceof ServletException && error.getCause() != null ? error.getCause() : error;
            if (held.call != null && vote(held, response, failure, 500)) return;
            throw error;
        } finally {
            request.removeAttribute(RESPONSE);
        }
        if (held.call != null) {
            int status = held.errorStatus == 0 ? held.getStatus() : held.errorStatus;
            // An exception that a handler has turned into a response.
            Throwable failure = (Throwable) request.getAttribute(DispatcherServlet.EXCEPTION_ATTRIBUTE);
            if (failure == null && status / 100 != 2) failure = new IOException("status " + status);
            if (vote(held, response, failure, status)) return;
        }
        if (held.errorStatus == 0) held.copyBodyToResponse();
        else response.sendError(held.errorStatus, held.errorMessage);
    }

    /** Returns whether it has replaced the response. */
    private static boolean vote(HeldResponse held, HttpServletResponse response, Throwable failure, int status)
            throws IOException {
        Throwable reported = held.call.end(failure);
        if (reported != null && status / 100 == 2 && !(reported instanceof SynodException)) {
            reported = new UsageException("the handler failed, but its response has the status " + status);
        }
        boolean replaces = reported instanceof SynodException && (status / 100 == 2 || status >= 500);
        if (replaces) response.reset();
        response.setHeader(Transaction.VOTES_HEADER, held.call.votes());
        if (replaces) sendProblem(response, (SynodException) reported);
        return replaces;
    }

    /** Responds with a problem detail (RFC 9457). */
    private static void sendProblem(HttpServletResponse response, SynodException error) throws IOException {
        response.setStatus(error.status());
        response.setContentType("application/problem+json");
        response.getOutputStream()
                .write(JsonMapper.shared()
                        .writeValueAsBytes(Map.of("status", error.status(), "detail", error.getMessage())));
    }

    /**
     * Hides the context: a service to which the handler passed it on would join too, and its vote would be lost. Rejects an
     * asynchronous response, which would run outside the transaction.
     */
    private static final class JoinedRequest extends HttpServletRequestWrapper {
        private final HeldResponse held;

        JoinedRequest(HttpServletRequest request, HeldResponse held) {
            super(request);
            this.held = held;
        }

        @Override
        public String getHeader(String name) {
            return isHidden(name) ? null : super.getHeader(name);
        }

        @Override
        public Enumeration<String> getHeaders(String name) {
            return isHidden(name) ? Collections.emptyEnumeration() : super.getHeaders(name);
        }

        @Override
        public Enumeration<String> getHeaderNames() {
            return Collections.enumeration(Collections.list(super.getHeaderNames()).stream()
                    .filter(name -> !isHidden(name))
                    .toList());
        }

        private boolean isHidden(String name) {
            return held.call != null && Transaction.CONTEXT_HEADER.equalsIgnoreCase(name);
        }

        @Override
        public AsyncContext startAsync() {
            return startAsync(this, held);
        }

        @Override
        public AsyncContext startAsync(ServletRequest request, ServletResponse response) {
            throw new UsageException("a route that is called in a transaction must respond before it returns");
        }
    }

    /** After {@code sendError} or {@code sendRedirect}, the container would ignore the header with the votes. */
    private static final class HeldResponse extends ContentCachingResponseWrapper {
        IncomingCall call;
        int errorStatus;
        String errorMessage;

        HeldResponse(HttpServletResponse response) {
            super(response);
        }

        @Override
        public void sendError(int status) {
            sendError(status, null);
        }

        @Override
        public void sendError(int status, String message) {
            errorStatus = status;
            errorMessage = message;
        }

        @Override
        public void sendRedirect(String location) {
            setStatus(SC_FOUND);
            setHeader("Location", location);
        }
    }
}
