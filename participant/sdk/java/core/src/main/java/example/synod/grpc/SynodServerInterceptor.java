package example.synod.grpc;

import example.synod.IncomingCall;
import example.synod.JoinMode;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.UsageException;
import io.grpc.ForwardingServerCall.SimpleForwardingServerCall;
import io.grpc.ForwardingServerCallListener.SimpleForwardingServerCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.ServerCall;
import io.grpc.ServerCallHandler;
import io.grpc.ServerInterceptor;
import io.grpc.Status;
import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;

/**
 * Makes unary methods part of their caller's transaction. Each must respond before it returns, and an error rolls it
 * back. A call without a transaction fails with {@code FAILED_PRECONDITION}, unless the method has
 * {@linkplain #with another mode}. Do not expose the methods to the public: the transaction context is not
 * authenticated.
 */
public final class SynodServerInterceptor implements ServerInterceptor {
    private final Synod synod;
    private final Map<String, JoinMode> modes = new HashMap<>();

    /**
     * Marks the methods that join. Install it on the whole server: it rejects a call that carries a transaction to any
     * other method.
     */
    public SynodServerInterceptor(Synod synod, MethodDescriptor<?, ?>... methods) {
        this.synod = synod;
        mark(JoinMode.REQUIRED, methods);
    }

    /** Returns a copy in which these methods join too, in this mode. */
    public SynodServerInterceptor with(JoinMode mode, MethodDescriptor<?, ?>... methods) {
        SynodServerInterceptor copy = new SynodServerInterceptor(synod);
        copy.modes.putAll(modes);
        copy.mark(mode, methods);
        return copy;
    }

    private void mark(JoinMode mode, MethodDescriptor<?, ?>[] methods) {
        for (MethodDescriptor<?, ?> method : methods) {
            if (method.getType() != MethodDescriptor.MethodType.UNARY) throw new UsageException(Headers.NO_STREAMS);
            modes.put(method.getFullMethodName(), mode);
        }
    }

    @Override
    public <Q, R> ServerCall.Listener<Q> interceptCall(
            ServerCall<Q, R> call, Metadata headers, ServerCallHandler<Q, R> next) {
        String name = call.getMethodDescriptor().getFullMethodName();
        JoinMode mode = modes.get(name);
        if (mode == null) {
            try {
                IncomingCall.checkUnmarkedRoute(
                        name, key -> Headers.get(headers, key), "pass the method to SynodServerInterceptor");
            } catch (SynodException error) {
                call.close(Headers.toStatus(error), new Metadata());
                return new ServerCall.Listener<>() {};
            }
            return next.startCall(call, headers);
        }
        String context = Headers.get(headers, Transaction.CONTEXT_HEADER);
        boolean needsNoScope = mode.isReadOnly() && synod.framework().enlistsAutomatically();
        if (context == null && needsNoScope) return next.startCall(call, headers);

        // A service to which the method passed this on would join too, and its vote would be lost.
        Headers.set(headers, Transaction.CONTEXT_HEADER, null);
        HeldCall<Q, R> held = new HeldCall<>(call);
        return new SimpleForwardingServerCallListener<>(next.startCall(held, headers)) {
            /** Runs the method. */
            @Override
            public void onHalfClose() {
                IncomingCall incoming;
                try {
                    incoming = synod.join(
                            "POST",
                            name,
                            mode,
                            key -> key.equals(Transaction.CONTEXT_HEADER) ? context : Headers.get(headers, key));
                } catch (SynodException error) {
                    held.close(Headers.toStatus(error), new Metadata());
                    return;
                }
                Throwable thrown = null;
                held.isHolding = true;
                try {
                    super.onHalfClose();
                } catch (RuntimeException | Error error) {
                    thrown = error;
                }
                held.finish(incoming, thrown);
            }
        };
    }

    private static final class HeldCall<Q, R> extends SimpleForwardingServerCall<Q, R> {
        /** Before the method runs, a close is an interceptor's rejection. */
        volatile boolean isHolding;

        private Metadata headers = new Metadata();
        private Metadata trailers = new Metadata();
        private R response;
        private Status status;

        HeldCall(ServerCall<Q, R> call) {
            super(call);
        }

        @Override
        public synchronized void sendHeaders(Metadata headers) {
            this.headers = headers;
        }

        @Override
        public synchronized void sendMessage(R response) {
            this.response = response;
        }

        @Override
        public synchronized void close(Status status, Metadata trailers) {
            if (!isHolding) super.close(status, trailers);
            if (this.status != null) return;
            this.status = status;
            this.trailers = trailers;
        }

        private int httpErrorStatus() {
            return status.getCode() == Status.Code.UNAVAILABLE ? 503 : 500;
        }

        /** Votes, and then sends the held response or the error. */
        synchronized void finish(IncomingCall incoming, Throwable thrown) {
            Optional<SynodException> replacement;
            if (thrown != null) {
                status = Headers.toStatus(thrown);
                replacement = incoming.end(httpErrorStatus(), thrown);
            } else if (status != null && !status.isOk()) {
                replacement = incoming.end(httpErrorStatus(), status.asRuntimeException());
            } else {
                boolean hasResponded = status != null && response != null;
                replacement = incoming.end(hasResponded ? 200 : IncomingCall.NO_RESPONSE, null);
            }
            status = replacement.map(Headers::toStatus).orElse(status);

            Headers.set(headers, Transaction.VOTES_HEADER, incoming.votes());
            super.sendHeaders(headers);
            if (status.isOk()) super.sendMessage(response);
            super.close(status, trailers);
            // grpc-java would have logged it.
            if (thrown != null) System.getLogger("synod").log(Level.WARNING, "a method that joins failed", thrown);
        }
    }
}
