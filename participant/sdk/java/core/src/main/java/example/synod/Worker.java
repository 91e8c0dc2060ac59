package example.synod;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;

/** Pulls messages, or confirms and cancels, from the agent. While it waits, it holds no database connection. */
final class Worker extends Thread {
    /** The agent replies to {@code next} after 5 s at the latest. */
    private static final long POLL_TIMEOUT_MS = 10_000;

    private static final long RECONNECT_DELAY_MS = 250;

    /** {@code field} is {@code topic} or {@code step}. Only a topic has a {@code recorder}. {@code timeout} may be null. */
    record Subscription(
            String field,
            String name,
            String database,
            RegisteredPool recorder,
            boolean isBatch,
            int concurrency,
            Duration timeout,
            JobHandler handler) {
        boolean isTopic() {
            return field.equals("topic");
        }

        Request request() {
            return new Request("subscribe")
                    .with(field, name)
                    .with("database", database)
                    .with("batch", isBatch ? true : null)
                    .with("timeout_ms", Timers.toMillis(timeout));
        }

        Scope open(Synod synod, Channel channel, Reply opening, Reply job) {
            Scope scope =
                    new Scope(synod, isTopic() ? Scope.Kind.CONSUMER : Scope.Kind.STEP, name, traceHeadersOf(job));
            scope.recorder = recorder;
            scope.enter(channel, opening);
            return scope;
        }

        void run(Scope scope, Reply job) throws Throwable {
            scope.run(() -> {
                handler.handle(job);
                return null;
            });
        }
    }

    interface JobHandler {
        /** Takes a reply with the field {@code messages} or {@code step}. */
        void handle(Reply job) throws Throwable;
    }

    final CountDownLatch started = new CountDownLatch(1);
    private final Synod synod;
    private final Subscription subscription;
    private final boolean reportsOutages;
    private volatile boolean isStopping;
    private volatile Channel subscribed;

    Worker(Synod synod, Subscription subscription, int number) {
        super("synod-" + subscription.name + "-" + number);
        this.synod = synod;
        this.subscription = subscription;
        this.reportsOutages = number == 0;
    }

    /** Lets a running handler finish. */
    void requestStop() {
        isStopping = true;
        Channel channel = subscribed;
        if (channel != null) channel.stopPolling();
    }

    @Override
    public void run() {
        for (boolean isReported = false; !isStopping; Timers.sleep(isStopping ? 0 : RECONNECT_DELAY_MS)) {
            Channel channel = null;
            try {
                channel = synod.agent
                        .open(subscription.request(), POLL_TIMEOUT_MS)
                        .channel();
                started.countDown();
                isReported = false;
                serve(channel);
            } catch (Throwable error) {
                if (reportsOutages && !isReported && !isStopping) {
                    Synod.LOG.log(Level.WARNING, getName() + " is disconnected: " + error);
                }
                isReported = true;
            } finally {
                started.countDown();
                if (channel != null) channel.close();
            }
        }
    }

    private void serve(Channel channel) {
        subscribed = channel;
        while (!isStopping) {
            Reply reply = channel.request(new Request("next"), POLL_TIMEOUT_MS);
            while (reply.has("messages") || reply.has("step")) reply = handle(channel, reply);
        }
    }

    /** Returns the next job, if {@code end} has asked for one and there is one. */
    private Reply handle(Channel channel, Reply job) {
        Scope scope = subscription.open(synod, channel, job, job);
        scope.mayDeferEnd = true;
        try {
            subscription.run(scope, job);
        } catch (Throwable error) {
            Synod.LOG.log(Level.WARNING, "the handler of " + subscription.name + " failed", error);
        }
        // A handler may have left it set.
        Thread.interrupted();
        if (scope.deferredEnd == null) return Reply.ABSENT;
        return channel.exchange(scope.deferredEnd.with("next", isStopping ? null : true), Channel.END_GRACE_MS);
    }

    static List<Message> messagesOf(Reply job) {
        return job.get("messages").asList().stream().map(Worker::decodeMessage).toList();
    }

    private static Message decodeMessage(Reply message) {
        Instant time = message.has("time_ms")
                ? Instant.ofEpochMilli(message.get("time_ms").asLong())
                : null;
        return new Message(
                message.get("source").asString(),
                message.get("id").asString(),
                message.get("topic").asString(),
                message.get("key").asBytes(),
                message.get("body").asBytes(),
                Channel.headers(message),
                time,
                message.get("attempt").asInt());
    }

    /** A span has one parent, so a batch continues a trace only if all of its messages have the same. */
    private static Map<String, String> traceHeadersOf(Reply job) {
        if (job.has("step")) return Channel.headers(job.get("step"));
        List<Reply> messages = job.get("messages").asList();
        long parentCount = messages.stream()
                .map(message -> message.get("headers").get("traceparent"))
                .distinct()
                .count();
        return parentCount == 1 ? Channel.headers(messages.get(0)) : new HashMap<>();
    }
}
