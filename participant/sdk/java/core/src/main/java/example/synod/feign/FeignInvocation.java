package example.synod.feign;

import example.synod.Transaction;
import example.synod.UsageException;
import example.synod.Work;
import feign.Client;
import feign.InvocationHandlerFactory.MethodHandler;
import feign.Request;
import feign.Response;
import java.io.IOException;
import java.util.concurrent.locks.ReentrantLock;

/**
 * One invocation of a Feign client's method in a transaction.
 *
 * <p>A circuit breaker may skip the request, or stop waiting for it, and return a fallback's result. So the call is
 * reported only when the method returns, and has succeeded only if the caller gets the callee's own result.
 */
final class FeignInvocation {
    private static final ThreadLocal<FeignInvocation> CURRENT = new ThreadLocal<>();

    private final Transaction txn;
    private final String name;
    private final Thread caller = Thread.currentThread();

    /** Keeps a circuit breaker's thread from beginning an attempt once the method has returned. */
    private final ReentrantLock lock = new ReentrantLock();

    private FeignAttempt latest;
    private boolean hasReturned;

    private boolean hasCalleesResult;
    private volatile boolean isDiscarded;

    /** Marks a result that another thread has decoded. A fallback may return an equal one, but never this. */
    private record CalleesResult(Object value) {}

    FeignInvocation(Transaction txn, String name) {
        this.txn = txn;
        this.name = name;
    }

    /** Returns the invocation for which this thread is working, or null. */
    static FeignInvocation current() {
        return CURRENT.get();
    }

    /** Runs work for an invocation, or for none. Interceptors and fallbacks may call other clients. */
    static <T, E extends Throwable> T runAs(FeignInvocation invocation, Work<T, E> work) throws E {
        FeignInvocation outer = CURRENT.get();
        CURRENT.set(invocation);
        try {
            return work.run();
        } finally {
            CURRENT.set(outer);
        }
    }

    /** Runs the client's method with its circuit breaker and fallback, and reports the call. */
    <E extends Throwable> Object run(Work<Object, E> method) throws E {
        Object result;
        try {
            result = runAs(this, method);
        } catch (Throwable error) {
            report(error);
            throw error;
        }
        if (result instanceof CalleesResult marked) {
            hasCalleesResult = true;
            result = marked.value;
        }
        report(
                hasCalleesResult
                        ? null
                        : new IllegalStateException("a fallback replaced " + name
                                + "; to commit without the call, the fallback must call SynodCapability.discardCall"));
        return result;
    }

    /** Like {@link #run}, if only the request is visible and not the method. */
    Response runRequest(Client client, Request request, Request.Options options) throws IOException {
        return (Response) run(() -> new CalleesResult(send(client, request, options)));
    }

    /** Returns a handler whose requests belong to this invocation on any thread. */
    MethodHandler bind(MethodHandler handler) {
        return arguments -> {
            Object result = runAs(this, () -> handler.invoke(arguments));
            if (Thread.currentThread() != caller) return new CalleesResult(result);
            hasCalleesResult = true;
            return result;
        };
    }

    Response send(Client client, Request request, Request.Options options) throws IOException {
        if (request.headers().containsKey(Transaction.CONTEXT_HEADER)) {
            throw new UsageException("the request of " + name + " carries a transaction already; "
                    + "add SynodCapability only once, which the starter does for each @FeignClient");
        }
        return beginAttempt(request).send(client, request, options);
    }

    void discard() {
        isDiscarded = true;
    }

    private FeignAttempt beginAttempt(Request request) {
        lock.lock();
        try {
            if (hasReturned) throw new UsageException(name + " has returned, so its request is not sent");
            if (latest != null) {
                latest.report(new IllegalStateException("Feign has repeated the request"));
                txn.discard(latest.id());
                latest = null;
            }
            String method = request.httpMethod().name();
            latest = new FeignAttempt(txn.beginCall(method, method + " " + request.url()));
            return latest;
        } finally {
            lock.unlock();
        }
    }

    private void report(Throwable error) {
        lock.lock();
        try {
            hasReturned = true;
            // A request that was never sent prevents the commit too.
            if (latest == null) latest = new FeignAttempt(txn.beginCall("POST", name));
            latest.report(error);
            if (isDiscarded) txn.discard(latest.id());
        } finally {
            lock.unlock();
        }
    }
}
