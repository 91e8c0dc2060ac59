package example.synod.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import example.synod.IncomingCall;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.json.JsonCodec;
import jakarta.servlet.FilterChain;
import jakarta.servlet.ServletContext;
import jakarta.servlet.ServletException;
import jakarta.servlet.ServletRegistration;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.util.Map;
import org.springframework.util.ClassUtils;
import org.springframework.web.filter.OncePerRequestFilter;

/**
 * Rejects a request that carries a transaction to any servlet but Spring MVC's, where {@link JoinFilter} checks the
 * route.
 */
final class ServletGuard extends OncePerRequestFilter {
    private static final JsonCodec JSON = JsonCodec.standard();

    @Override
    protected boolean shouldNotFilter(HttpServletRequest request) {
        return request.getHeader(Transaction.CONTEXT_HEADER) == null || reachesSpringMvc(request);
    }

    @Override
    protected void doFilterInternal(HttpServletRequest request, HttpServletResponse response, FilterChain chain)
            throws ServletException, IOException {
        try {
            IncomingCall.checkUnmarkedRoute(
                    request.getHttpServletMapping().getPattern(),
                    request::getHeader,
                    "serve it from a controller with @SynodJoin");
        } catch (SynodException error) {
            sendProblem(response, error);
            return;
        }
        chain.doFilter(request, response);
    }

    /** Responds with a problem detail (RFC 9457). */
    static void sendProblem(HttpServletResponse response, SynodException error) throws IOException {
        Map<String, Object> problem = Map.of("status", error.status(), "detail", error.getMessage());
        response.setStatus(error.status());
        response.setContentType("application/problem+json");
        response.getOutputStream().write(JSON.encode(problem).getBytes(UTF_8));
    }

    private static boolean reachesSpringMvc(HttpServletRequest request) {
        ServletContext context = request.getServletContext();
        ServletRegistration servlet =
                context.getServletRegistration(request.getHttpServletMapping().getServletName());
        // MockMvc registers no servlet.
        if (servlet == null) return true;
        // Spring MVC is an optional dependency, so its class may be absent.
        Class<?> servletType = ClassUtils.resolveClassName(servlet.getClassName(), context.getClassLoader());
        for (Class<?> type = servletType; type != null; type = type.getSuperclass()) {
            if (type.getName().equals("org.springframework.web.servlet.DispatcherServlet")) return true;
        }
        return false;
    }
}
