package example.synod;

import java.lang.System.Logger.Level;
import java.time.Duration;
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
                    .with("timeout_ms", Timers.toMillis(timeout));
        }

        Scope open(Synod synod, Channel channel, Reply opening, Reply job) {
            Scope scope =
                    new Scope(synod, isTopic() ? Scope.Kind.CONSUMER : Scope.Kind.STEP, name, Channel.headers(job));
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
        void handle(Reply job) throws Throwable;
    }

    final CountDownLatch started = new CountDownLatch(1);
    private final Synod synod;
    private final Subscription subscription;
    private final boolean reportsOutages;
    private volatile boolean isStopping;
    private volatile Channel waiting;

    Worker(Synod synod, Subscription subscription, int number) {
        super("synod-" + subscription.name + "-" + number);
        this.synod = synod;
        this.subscription = subscription;
        this.reportsOutages = number == 0;
    }

    /** Lets a running handler finish. */
    void requestStop() {
        isStopping = true;
        Channel channel = waiting;
        if (channel != null) channel.close();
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
                while (!isStopping) serve(channel);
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
        waiting = channel;
        if (isStopping) return;
        Reply reply = channel.request(new Request("next"), POLL_TIMEOUT_MS);
        waiting = null;
        Reply job = reply.get(subscription.isTopic() ? "message" : "step");
        if (!job.isPresent()) return;
        Scope scope = subscription.open(synod, channel, reply, job);
        try {
            subscription.run(scope, job);
        } catch (Throwable error) {
            Synod.LOG.log(Level.WARNING, "the handler of " + subscription.name + " failed", error);
        }
        // A handler may have left it set.
        Thread.interrupted();
    }
}
