package example.synod.feign;

import example.synod.Scope;
import example.synod.Transaction;
import feign.AsyncClient;
import feign.Capability;
import feign.Client;
import feign.Feign;
import feign.InvocationHandlerFactory;
import feign.Target;
import java.lang.reflect.InvocationHandler;
import java.util.Map;
import java.util.Set;

/**
 * Passes the thread's transaction on through a Feign client, also if a circuit breaker sends the request on another
 * thread. The starter adds it to each {@code @FeignClient}; otherwise pass it to {@code Feign.Builder.addCapability}.
 *
 * <p>In a transaction, the client follows no redirect, reads the whole response, and waits for it no longer than the
 * deadline. Of a request's retries, only the last takes effect. An exception, a fallback or any status but 2xx prevents
 * the commit, unless the call is discarded with {@link Transaction#discard(Throwable)} or {@link #discardCall}.
 */
public final class SynodCapability implements Capability {
    private final Set<String> localClients;

    /** Creates one for clients whose callees join. */
    public SynodCapability() {
        this(Set.of());
    }

    /** Creates one that leaves the clients with these names alone, so that their requests carry no transaction. */
    public SynodCapability(Set<String> localClients) {
        this.localClients = Set.copyOf(localClients);
    }

    /**
     * In a fallback, lets the transaction commit without the call that the fallback replaces. None of the callee's work
     * then takes effect. Without a transaction, it does nothing.
     */
    public static void discardCall() {
        FeignInvocation invocation = FeignInvocation.current();
        if (invocation != null) invocation.discard();
    }

    @Override
    public InvocationHandlerFactory enrich(InvocationHandlerFactory factory) {
        return (target, methods) -> {
            InvocationHandler ordinary = factory.create(target, methods);
            return (proxy, method, arguments) -> {
                // Feign compares the handlers of two clients, and does not recognize this one.
                boolean isOfObject = method.getDeclaringClass() == Object.class;
                if (isOfObject && method.getName().equals("equals")) return proxy == arguments[0];

                Transaction txn = isOfObject ? null : transactionFor(target);
                if (txn == null) return FeignInvocation.runAs(null, () -> ordinary.invoke(proxy, method, arguments));
                // A circuit breaker would move the method's body, and so its own calls, off the transaction's thread.
                if (method.isDefault()) return methods.get(method).invoke(arguments);

                // Only a handler of its own can carry the invocation to whichever thread sends the request.
                FeignInvocation invocation = new FeignInvocation(txn, Feign.configKey(target.type(), method));
                InvocationHandler handler =
                        factory.create(target, Map.of(method, invocation.bind(methods.get(method))));
                return invocation.run(() -> handler.invoke(proxy, method, arguments));
            };
        };
    }

    @Override
    public Client enrich(Client client) {
        return (request, options) -> {
            FeignInvocation invocation = FeignInvocation.current();
            if (invocation != null) return invocation.send(client, request, options);

            // A builder may replace the handler above after the capabilities have been applied.
            Transaction txn = transactionFor(request.requestTemplate().feignTarget());
            if (txn == null) return client.execute(request, options);
            return new FeignInvocation(txn, request.url()).runRequest(client, request, options);
        };
    }

    @Override
    public AsyncClient<Object> enrich(AsyncClient<Object> client) {
        return (request, options, context) -> {
            if (transactionFor(request.requestTemplate().feignTarget()) != null) {
                throw Scope.current()
                        .reject("Synod does not support AsyncFeign in a transaction; use a blocking client");
            }
            return client.execute(request, options, context);
        };
    }

    private Transaction transactionFor(Target<?> target) {
        return Transaction.current()
                .filter(txn -> !localClients.contains(target.name()))
                .orElse(null);
    }
}
