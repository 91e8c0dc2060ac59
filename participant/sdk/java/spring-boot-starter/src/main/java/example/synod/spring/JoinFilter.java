package example.synod.spring;

import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.UsageException;
import jakarta.servlet.AsyncContext;
import jakarta.servlet.DispatcherType;
import jakarta.servlet.FilterChain;
import jakarta.servlet.RequestDispatcher;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRequest;
import jakarta.servlet.ServletResponse;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletRequestWrapper;
import jakarta.servlet.http.HttpServletResponse;
import jakarta.servlet.http.HttpServletResponseWrapper;
import java.io.IOException;
import java.io.OutputStream;
import java.io.Writer;
import java.util.Collections;
import java.util.Enumeration;
import java.util.Optional;
import java.util.stream.Stream;
import org.springframework.web.filter.OncePerRequestFilter;
import org.springframework.web.method.HandlerMethod;
import org.springframework.web.servlet.DispatcherServlet;
import org.springframework.web.servlet.HandlerInterceptor;
import org.springframework.web.servlet.HandlerMapping;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.util.ContentCachingResponseWrapper;

/**
 * Implements {@link SynodJoin}, and rejects a transaction on every other route. Only an interceptor knows the route,
 * and only a filter sees the final response.
 */
final class JoinFilter extends OncePerRequestFilter implements HandlerInterceptor {
    private static final String RESPONSE = JoinFilter.class.getName();

    private final Synod synod;

    JoinFilter(Synod synod) {
        this.synod = synod;
    }

    @Override
    public boolean preHandle(HttpServletRequest request, HttpServletResponse response, Object handler)
            throws IOException {
        SwitchableResponse filtered = (SwitchableResponse) request.getAttribute(RESPONSE);
        boolean hasJoined = filtered != null && filtered.hasJoined();
        if (hasJoined || request.getDispatcherType() == DispatcherType.ERROR) return true;
        try {
            if (handler instanceof HandlerMethod method && method.hasMethodAnnotation(SynodJoin.class)) {
                join(
                        request,
                        filtered,
                        method.getMethodAnnotation(SynodJoin.class).value());
            } else {
                IncomingCall.checkUnmarkedRoute(
                        patternOf(request), request::getHeader, "add @SynodJoin to its controller's method");
            }
            return true;
        } catch (SynodException error) {
            ServletGuard.sendProblem(response, error);
            return false;
        }
    }

    private void join(HttpServletRequest request, SwitchableResponse filtered, JoinMode mode) {
        // A plain lookup keeps its caches, and works without the agent.
        if (mode.isReadOnly() && request.getHeader(Transaction.CONTEXT_HEADER) == null) return;
        synod.requireEnabled();
        if (filtered == null) {
            throw new UsageException("a request reached a route with @SynodJoin without passing synodJoinFilter; "
                    + "enable the servlet filters");
        }
        filtered.holdFor(synod.join(request.getMethod(), patternOf(request), mode, request::getHeader));
    }

    /** The request's own path may hold personal data, and a caller's error would show it in timelines. */
    private static String patternOf(HttpServletRequest request) {
        return String.valueOf(request.getAttribute(HandlerMapping.BEST_MATCHING_PATTERN_ATTRIBUTE));
    }

    /**
     * Runs only if the handler has returned. A void method without access to the response can fail only by throwing, so
     * its return is an explicit success.
     */
    @Override
    public void postHandle(
            HttpServletRequest request, HttpServletResponse response, Object handler, ModelAndView view) {
        HeldResponse held =
                request.getAttribute(RESPONSE) instanceof SwitchableResponse filtered ? filtered.held : null;
        if (held != null && handler instanceof HandlerMethod method) {
            held.hasReturned = true;
            boolean writesResponse =
                    Stream.of(method.getMethod().getParameterTypes()).anyMatch(JoinFilter::isResponse);
            held.hasStatus |= method.isVoid() && !writesResponse;
        }
    }

    private static boolean isResponse(Class<?> parameter) {
        return Stream.of(ServletResponse.class, OutputStream.class, Writer.class)
                .anyMatch(type -> type.isAssignableFrom(parameter));
    }

    @Override
    protected void doFilterInternal(HttpServletRequest request, HttpServletResponse response, FilterChain chain)
            throws ServletException, IOException {
        SwitchableResponse filtered = new SwitchableResponse(response);
        request.setAttribute(RESPONSE, filtered);
        try {
            chain.doFilter(new JoinedRequest(request, filtered), filtered);
        } catch (ServletException | IOException | RuntimeException | Error error) {
            Throwable failure =
                    error instanceof ServletException && error.getCause() != null ? error.getCause() : error;
            if (filtered.hasJoined() && vote(filtered.held, response, failure, 500)) return;
            throw error;
        } finally {
            request.removeAttribute(RESPONSE);
        }
        if (!filtered.hasJoined()) return;

        // Spring sets this for an exception whose name suggests a client's disconnect, as AbortedException does. Tomcat
        // would then replace the response, and drop the votes.
        request.removeAttribute(RequestDispatcher.ERROR_EXCEPTION);
        HeldResponse held = filtered.held;
        if (vote(held, response, handledFailure(request, held), held.explicitStatus())) return;
        if (held.errorStatus == 0) held.copyBodyToResponse();
        else response.sendError(held.errorStatus, held.errorMessage);
    }

    /** Returns the failure that Spring has turned into a response, or null. */
    private static Throwable handledFailure(HttpServletRequest request, HeldResponse held) {
        if (request.getAttribute(DispatcherServlet.EXCEPTION_ATTRIBUTE) instanceof Throwable handled) return handled;
        // Spring does not set that attribute if the exception handler renders a view.
        return held.hasReturned ? null : new ServletException("the route's method did not return normally");
    }

    /** Ends the call, and returns whether an error has replaced the response. */
    private static boolean vote(HeldResponse held, HttpServletResponse response, Throwable failure, int status)
            throws IOException {
        Optional<SynodException> replacement = held.call.end(status, failure);
        if (replacement.isPresent()) response.reset();
        String votes = held.call.votes();
        if (votes != null) response.setHeader(Transaction.VOTES_HEADER, votes);
        if (replacement.isPresent()) ServletGuard.sendProblem(response, replacement.get());
        return replacement.isPresent();
    }

    /**
     * Hides the context: a service to which the handler passed it on would join too, and its vote would be lost.
     * Rejects an asynchronous response, which would run outside the transaction.
     */
    private static final class JoinedRequest extends HttpServletRequestWrapper {
        private final SwitchableResponse filtered;

        JoinedRequest(HttpServletRequest request, SwitchableResponse filtered) {
            super(request);
            this.filtered = filtered;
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
            return filtered.hasJoined() && Transaction.CONTEXT_HEADER.equalsIgnoreCase(name);
        }

        @Override
        public AsyncContext startAsync() {
            rejectIfJoined();
            return super.startAsync();
        }

        @Override
        public AsyncContext startAsync(ServletRequest request, ServletResponse response) {
            rejectIfJoined();
            return super.startAsync(request, response);
        }

        private void rejectIfJoined() {
            if (filtered.hasJoined()) {
                throw new UsageException("a route that is called in a transaction must respond before it returns");
            }
        }
    }

    /** Passes a response through, until its route turns out to join. */
    private static final class SwitchableResponse extends HttpServletResponseWrapper {
        HeldResponse held;

        SwitchableResponse(HttpServletResponse response) {
            super(response);
        }

        boolean hasJoined() {
            return held != null;
        }

        void holdFor(IncomingCall call) {
            held = new HeldResponse((HttpServletResponse) getResponse(), call);
            setResponse(held);
        }
    }

    /** After {@code sendError} or {@code sendRedirect}, the container would ignore the header with the votes. */
    private static final class HeldResponse extends ContentCachingResponseWrapper {
        final IncomingCall call;
        boolean hasReturned;
        boolean hasStatus;
        int errorStatus;
        String errorMessage;

        HeldResponse(HttpServletResponse response, IncomingCall call) {
            super(response);
            this.call = call;
        }

        int explicitStatus() {
            if (errorStatus != 0) return errorStatus;
            boolean hasResponded = hasStatus || getStatus() != SC_OK || getContentSize() > 0;
            return hasResponded ? getStatus() : IncomingCall.NO_RESPONSE;
        }

        @Override
        public void setStatus(int status) {
            hasStatus = true;
            super.setStatus(status);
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
