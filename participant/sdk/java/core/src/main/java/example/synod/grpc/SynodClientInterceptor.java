package example.synod.grpc;

import example.synod.OutgoingCall;
import example.synod.Scope;
import example.synod.SynodException;
import example.synod.Transaction;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.ClientInterceptor;
import io.grpc.Deadline;
import io.grpc.ForwardingClientCall.SimpleForwardingClientCall;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.util.concurrent.TimeUnit;

/**
 * Passes the thread's transaction on to unary methods that join. Other calls pass unchanged. A failed call prevents the
 * commit, unless it is {@linkplain Transaction#discard discarded}.
 */
public final class SynodClientInterceptor implements ClientInterceptor {
    /** The trailer that holds a call's id, for {@link Transaction#discard}. */
    public static final Metadata.Key<String> CALL_ID =
            Metadata.Key.of(Transaction.CALL_HEADER, Metadata.ASCII_STRING_MARSHALLER);

    @Override
    public <Q, R> ClientCall<Q, R> interceptCall(MethodDescriptor<Q, R> method, CallOptions options, Channel next) {
        Transaction txn = Transaction.current().orElse(null);
        if (txn == null) return next.newCall(method, options);
        if (method.getType() != MethodDescriptor.MethodType.UNARY) {
            throw Scope.current().reject(Headers.NO_STREAMS);
        }
        OutgoingCall call = txn.beginCall("POST", "/" + method.getFullMethodName());
        Deadline deadline = Deadline.after(call.timeout().toMillis(), TimeUnit.MILLISECONDS);
        if (options.getDeadline() != null) deadline = deadline.minimum(options.getDeadline());
        return new SimpleForwardingClientCall<>(next.newCall(method, options.withDeadline(deadline))) {
            @Override
            public void start(Listener<R> listener, Metadata headers) {
                call.headers().forEach((name, value) -> Headers.set(headers, name, value));
                super.start(new ResultListener<>(listener, call), headers);
            }
        };
    }

    private static final class ResultListener<R> extends SimpleForwardingClientCallListener<R> {
        private final OutgoingCall call;
        private String votes;

        ResultListener(ClientCall.Listener<R> listener, OutgoingCall call) {
            super(listener);
            this.call = call;
        }

        @Override
        public void onHeaders(Metadata headers) {
            takeVotes(headers);
            super.onHeaders(headers);
        }

        @Override
        public void onClose(Status status, Metadata trailers) {
            // A response that has only trailers carries the votes there.
            takeVotes(trailers);
            trailers.put(CALL_ID, call.id());
            try {
                if (status.isOk()) call.complete(200, votes);
                else call.fail(status.asRuntimeException(), Headers.isRetryable(status), votes);
            } catch (SynodException error) {
                status = Headers.toStatus(error);
            }
            super.onClose(status, trailers);
        }

        /** A method that forwards this response must not forward the votes as its own. */
        private void takeVotes(Metadata metadata) {
            if (votes == null) votes = Headers.get(metadata, Transaction.VOTES_HEADER);
            Headers.set(metadata, Transaction.VOTES_HEADER, null);
        }
    }
}
