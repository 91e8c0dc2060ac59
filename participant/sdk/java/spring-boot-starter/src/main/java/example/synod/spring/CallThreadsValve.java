package example.synod.spring;

import example.synod.Transaction;
import jakarta.servlet.ServletContext;
import jakarta.servlet.ServletException;
import java.io.IOException;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import org.apache.catalina.Globals;
import org.apache.catalina.WebResourceRoot;
import org.apache.catalina.connector.Request;
import org.apache.catalina.connector.Response;
import org.apache.catalina.valves.ValveBase;
import org.apache.tomcat.util.threads.ThreadPoolExecutor;

/**
 * Gives the calls of transactions their own request threads in Tomcat.
 *
 * <p>An initiator keeps its thread while it waits for a call. If two services call each other, a burst of initiators would
 * take all threads of both, and their calls would wait behind the rest of the burst. So Tomcat's limit applies twice: to
 * calls, and to all other requests.
 *
 * <p>Tomcat needs a thread to read a request's headers. Its pool is therefore enlarged, and the requests beyond the limit
 * wait here instead of in its queue.
 */
final class CallThreadsValve extends ValveBase {
    /** Limits the memory of the threads that wait here. Further requests wait in Tomcat's queue, whatever their kind. */
    private static final int MAX_WAITING_REQUESTS = 1_000;

    /** The rights to run the application. */
    private record Permits(Semaphore forCalls, Semaphore forOthers) {}

    /** Each connector may have its own pool. */
    private final Map<ThreadPoolExecutor, Permits> permitsByPool = new ConcurrentHashMap<>();

    private CallThreadsValve() {
        super(true);
    }

    /** Does nothing if the server is not Tomcat. */
    static void install(ServletContext context) {
        // Spring Boot's own way to its Tomcat depends on its version.
        if (context.getAttribute(Globals.RESOURCES_ATTR) instanceof WebResourceRoot resources) {
            resources.getContext().getParent().getPipeline().addValve(new CallThreadsValve());
        }
    }

    @Override
    public void invoke(Request request, Response response) throws IOException, ServletException {
        // Virtual threads have no limit.
        if (!(request.getConnector().getProtocolHandler().getExecutor() instanceof ThreadPoolExecutor pool)) {
            getNext().invoke(request, response);
            return;
        }
        Permits permits = permitsByPool.computeIfAbsent(pool, CallThreadsValve::enlarge);
        boolean isCall = request.getHeader(Transaction.CONTEXT_HEADER) != null;
        Semaphore limit = isCall ? permits.forCalls : permits.forOthers;
        try {
            limit.acquire();
        } catch (InterruptedException shutdown) {
            Thread.currentThread().interrupt();
            throw new ServletException("the server stopped while the request was waiting for its turn", shutdown);
        }
        try {
            getNext().invoke(request, response);
        } finally {
            limit.release();
        }
    }

    private static Permits enlarge(ThreadPoolExecutor pool) {
        int limit = pool.getMaximumPoolSize();
        pool.setMaximumPoolSize(Math.clamp(2L * limit + MAX_WAITING_REQUESTS, limit, Integer.MAX_VALUE));
        return new Permits(new Semaphore(limit, true), new Semaphore(limit, true));
    }
}
