package example.synod;

import static example.synod.Channel.op;

import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import tools.jackson.databind.JsonNode;

/** A global transaction, as its initiator or a called service sees it. */
public final class Transaction {
    /** The request's header with the transaction's context, in base64. */
    public static final String CONTEXT_HEADER = "synod-context-bin";
    /** The response's header with the callee's votes, in base64. */
    public static final String VOTES_HEADER = "synod-votes-bin";
    /** The interceptors add this header to a response when it arrives. It holds the id for {@link #discard}. */
    public static final String CALL_HEADER = "synod-call";

    private final Scope scope;

    private Transaction(Scope scope) {
        this.scope = scope;
    }

    /** Returns this thread's transaction. A consumer, a barrier or a step's try has none. */
    public static Optional<Transaction> current() {
        return Optional.ofNullable(Scope.current())
                .filter(scope -> scope.gtid != null && !scope.isTrying)
                .map(Transaction::new);
    }

    static Scope require() {
        return current()
                .orElseThrow(() ->
                        new UsageException("there is no global transaction here; a handler can publish a message"))
                .scope;
    }

    /** Returns the global transaction id, which is the same in all services. */
    public String gtid() {
        return scope.gtid;
    }

    /** Waits for a lock, and returns its fencing token. The transaction commits only while its initiator holds it. */
    public long lock(String name) {
        return scope.request(op("lock", "name", name)).path("token").asLong();
    }

    /** Lets the transaction commit without a call, none of whose work then takes effect. */
    public void discard(String callId) {
        scope.request(op("discard", "call", callId));
    }

    /** Begins a call with a client that has no interceptor. Until it completes, the transaction cannot commit. */
    public Call beginCall(String method, String target) {
        return new Call(scope.request(op("call", "method", method, "target", target)));
    }

    /** A request to another service. It must follow no redirect. */
    public final class Call {
        private final JsonNode reply;

        private Call(JsonNode reply) {
            this.reply = reply;
        }

        /** Returns the id for {@link Transaction#discard}. */
        public String id() {
            return reply.path("call").asString();
        }

        /** Returns the headers to add to the request. */
        public Map<String, String> headers() {
            return Channel.headers(reply);
        }

        /** Returns the time until the transaction's deadline. */
        public Duration timeout() {
            return Duration.ofMillis(Math.max(scope.remainingMs(), 1));
        }

        /**
         * Reports the response after its whole body. Any status but 2xx prevents the commit.
         *
         * @param votes the value of {@link Transaction#VOTES_HEADER}, or null
         * @throws AbortedException if a successful response lacks valid votes
         */
        public void complete(int status, String votes) {
            scope.request(op("result", "call", id(), "status", status, "votes", votes));
        }

        /** Reports a failure, which prevents the commit. A {@link RetryableException} makes the transaction retry. */
        public void fail(Throwable error, String votes) {
            try {
                scope.request(op("result", "call", id(), "error", Channel.describe(error), "votes", votes));
            } catch (AbortedException expected) {
                // The agent replies with the same error, and a call without a result prevents the commit too.
            }
        }
    }
}
