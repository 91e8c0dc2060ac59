package example.synod.spring;

import example.synod.Scope;
import example.synod.SynodException;
import jakarta.servlet.http.HttpServletRequest;
import jakarta.servlet.http.HttpServletResponse;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.util.List;
import java.util.Objects;
import java.util.stream.Stream;
import org.springframework.dao.TransientDataAccessException;
import org.springframework.web.servlet.HandlerExceptionResolver;
import org.springframework.web.servlet.ModelAndView;
import org.springframework.web.servlet.config.annotation.WebMvcConfigurer;
import org.springframework.web.servlet.mvc.support.DefaultHandlerExceptionResolver;

/**
 * Gives Synod's errors their HTTP status, unless the application handles them. The body has only a reference to the
 * log, since the client may be the public.
 */
final class StatusResolver implements HandlerExceptionResolver, WebMvcConfigurer {
    private static final System.Logger LOG = System.getLogger("synod");

    /** The causes of an exception may form a cycle. */
    private static final int MAX_CAUSES = 16;

    /**
     * Puts this before Spring's last resolver. That may take a connection that a callee has closed for the client's
     * own, and then leaves the status at 200.
     */
    @Override
    public void extendHandlerExceptionResolvers(List<HandlerExceptionResolver> resolvers) {
        resolvers.stream()
                .filter(DefaultHandlerExceptionResolver.class::isInstance)
                .findFirst()
                .ifPresent(last -> resolvers.add(resolvers.indexOf(last), this));
    }

    @Override
    public ModelAndView resolveException(
            HttpServletRequest request, HttpServletResponse response, Object handler, Exception error) {
        // In a route that joins, JoinFilter responds after the vote.
        if (Scope.current() != null || response.isCommitted()) return null;
        SynodException own = within(error, SynodException.class).findFirst().orElseGet(() -> attachedToConflict(error));
        if (own == null) return null;

        try {
            response.resetBuffer();
            ServletGuard.sendProblem(response, own.conceal());
        } catch (IOException disconnected) {
            LOG.log(Level.DEBUG, "cannot send an error's status", disconnected);
        }
        return new ModelAndView();
    }

    /** {@link GlobalTransactionInterceptor} throws Spring's exception for a conflict, with Synod's as suppressed. */
    private static SynodException attachedToConflict(Throwable error) {
        return within(error, TransientDataAccessException.class)
                .flatMap(conflict -> Stream.of(conflict.getSuppressed()))
                .flatMap(suppressed -> within(suppressed, SynodException.class))
                .findFirst()
                .orElse(null);
    }

    /** Returns the exceptions of a type among an exception and its causes, outermost first. */
    private static <T> Stream<T> within(Throwable error, Class<T> type) {
        return Stream.iterate(error, Objects::nonNull, Throwable::getCause)
                .limit(MAX_CAUSES)
                .filter(type::isInstance)
                .map(type::cast);
    }
}
