package example.synod.testing;

import example.synod.AbortedException;
import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.OutgoingCall;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.BiFunction;
import java.util.function.ToIntFunction;
import java.util.function.UnaryOperator;

/** Stands for the other service of a call, in a test against a real agent. Both methods also work in test mode. */
public final class TestCalls {
    /**
     * Sends one request with a test's client.
     *
     * @param <R> the client's response
     * @param <E> the client's checked exception
     */
    @FunctionalInterface
    public interface Sender<R, E extends Throwable> {
        /** Adds the headers to the request, and returns its response, also if that has an error status. */
        R send(Map<String, String> headers) throws E;
    }

    private TestCalls() {}

    /**
     * Returns the headers with which a stub's 2xx response votes to commit. The result is empty if the request carries no
     * transaction, as in test mode.
     *
     * @param method the request's HTTP method
     * @param header returns a header of the request, or null
     */
    public static Map<String, String> vote(Synod synod, String method, UnaryOperator<String> header) {
        if (header.apply(Transaction.CONTEXT_HEADER) == null) return Map.of();
        return synod.outside(() -> {
            IncomingCall call = synod.join(method, "a stub", JoinMode.REQUIRED, header);
            Optional<SynodException> error = call.end(200, null);
            if (error.isPresent()) throw error.get();
            return Map.of(Transaction.VOTES_HEADER, call.votes());
        });
    }

    /**
     * Calls a route that joins in a new transaction, and returns the response. After a 2xx response, the transaction
     * commits, or this throws {@link AbortedException}. After any other, it aborts without an error.
     *
     * @param method the request's HTTP method
     * @param status returns the status of a response
     * @param header returns a header of a response, or null
     */
    public static <R, E extends Throwable> R callRoute(
            Synod synod,
            String method,
            Sender<R, E> sender,
            ToIntFunction<R> status,
            BiFunction<R, String, String> header)
            throws E {
        AtomicReference<R> refusal = new AtomicReference<>();
        try {
            return synod.<R, E>transaction(() -> {
                        OutgoingCall call =
                                Transaction.current().orElseThrow().beginCall(method, "the route under test");
                        // MockMvc runs the route on this thread.
                        R response = synod.outside(() -> sender.send(call.headers()));
                        if (status.applyAsInt(response) / 100 != 2) refusal.set(response);
                        call.complete(status.applyAsInt(response), header.apply(response, Transaction.VOTES_HEADER));
                        return response;
                    })
                    .value();
        } catch (AbortedException error) {
            if (refusal.get() == null) throw error;
            return refusal.get();
        }
    }
}
