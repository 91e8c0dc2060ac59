package example.synod;

import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;

/**
 * Pulls messages, or confirms and cancels, from the agent. While it waits, it holds no database connection. It continues on
 * a new thread if a handler hangs.
 */
final class Worker {
    /** The agent replies to {@code next} after 5 s at the latest. */
    private static final long POLL_TIMEOUT_MS = 10_000;

    private static final long RECONNECT_DELAY_MS = 250;

    /** What one run of a handler gets. */
    enum Mode {
        /** One message in a local transaction. */
        SINGLE,
        /** Several messages in a local transaction. */
        BATCH,
        /** One message in a global transaction. */
        TRANSACTIONAL,
        /** A confirm or cancel. */
        STEP
    }

    /** {@code recorder} is null unless the handler has a local transaction. {@code timeout} may be null. */
    record Subscription(
            Mode mode,
            String name,
            String database,
            RegisteredPool recorder,
            int concurrency,
            Duration timeout,
            JobHandler handler,
            HungHandlers hungHandlers) {
        Subscription(
                Mode mode,
                String name,
                String database,
                RegisteredPool recorder,
                int concurrency,
                Duration timeout,
                JobHandler handler) {
            this(mode, name, database, recorder, concurrency, timeout, handler, new HungHandlers(name));
        }

        boolean isTopic() {
            return mode != Mode.STEP;
        }

        /** Returns the field of {@code subscribe} that has the name. */
        String field() {
            return isTopic() ? "topic" : "step";
        }

        Request request() {
            return new Request("subscribe")
                    .with(field(), name)
                    .with("database", database)
                    .with("batch", mode == Mode.BATCH ? true : null)
                    .with("transactional", mode == Mode.TRANSACTIONAL ? true : null)
                    .with("timeout_ms", Timers.toMillis(timeout));
        }

        Scope open(Synod synod, Channel channel, Reply opening, Reply job) {
            Scope.Kind kind = switch (mode) {
                case SINGLE, BATCH -> Scope.Kind.CONSUMER;
                case TRANSACTIONAL -> Scope.Kind.INITIATOR;
                case STEP -> Scope.Kind.STEP;
            };
            Scope scope = new Scope(synod, kind, name, traceHeadersOf(job), true);
            scope.recorder = recorder;
            scope.enter(channel, opening);
            if (mode == Mode.TRANSACTIONAL) new Initiator(synod, TransactionOptions.DEFAULTS).adopt(scope);
            return scope;
        }
    }

    interface JobHandler {
        /** Takes a reply with the field {@code messages} or {@code step}. */
        void handle(Reply job) throws Throwable;
    }

    final CountDownLatch started = new CountDownLatch(1);
    private final Synod synod;
    private final Subscription subscription;
    private final String name;
    private final boolean reportsOutages;
    private final ClassLoader classLoader = Thread.currentThread().getContextClassLoader();
    private volatile boolean isStopping;
    private volatile Channel subscribed;
    /** Any earlier thread ends when its hung handler returns. */
    private volatile Thread thread;
    /** False once the worker has ended, and while it has only a hung handler. */
    private boolean isActive = true;

    Worker(Synod synod, Subscription subscription, int number) {
        this.synod = synod;
        this.subscription = subscription;
        this.name = "synod-" + subscription.name + "-" + number;
        this.reportsOutages = number == 0;
    }

    /** Starts the workers, which keep the process from exiting until they have stopped. Their hung handlers do not. */
    static void startAll(List<Worker> workers) {
        workers.forEach(Worker::startThread);
        Runnable keepAlive = () -> {
            try {
                for (Worker worker : workers) worker.awaitStop();
            } catch (InterruptedException interrupt) {
                Thread.currentThread().interrupt();
            }
        };
        new Thread(keepAlive, "synod-workers").start();
    }

    /** Lets a running handler finish. */
    synchronized void requestStop() {
        isStopping = true;
        notifyAll();
        Channel channel = subscribed;
        if (channel != null) channel.stopPolling();
    }

    /** Waits for {@link #requestStop}, and then for the running handler, unless that hangs. */
    synchronized void awaitStop() throws InterruptedException {
        while (!isStopping || isActive) wait();
    }

    private void startThread() {
        Thread next = new Thread(this::run, name);
        next.setDaemon(true);
        next.setContextClassLoader(classLoader);
        thread = next;
        next.start();
    }

    private synchronized void setActive(boolean isActive) {
        // Each job sets it, which must not wake the thread that keeps the process alive.
        if (this.isActive != isActive) notifyAll();
        this.isActive = isActive;
    }

    private boolean isReplaced() {
        return thread != Thread.currentThread();
    }

    private void run() {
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
                    Synod.LOG.log(Level.WARNING, name + " is disconnected: " + error);
                }
                isReported = true;
            } finally {
                started.countDown();
                if (channel != null) channel.close();
            }
            if (isReplaced()) return;
        }
        setActive(false);
    }

    private void serve(Channel channel) {
        subscribed = channel;
        while (!isStopping && !isReplaced()) {
            Reply reply = channel.request(new Request("next"), POLL_TIMEOUT_MS);
            while (reply.hasJob()) reply = handle(channel, reply);
        }
    }

    /** Returns the next job, if {@code end} has asked for one and there is one. */
    private Reply handle(Channel channel, Reply job) {
        Scope scope = subscription.open(synod, channel, job, job);
        scope.mayDeferEnd = subscription.mode != Mode.TRANSACTIONAL;
        JobHandler watched = reply -> {
            subscription.handler.handle(reply);
            // The commit would do this too, but its wait for the pool would have no watchdog.
            if (scope.isOpen()) scope.enlistRecorder();
        };
        try {
            scope.run(() -> {
                subscription.hungHandlers.watch(scope, job, watched, this::onHang);
                return null;
            });
        } catch (Throwable error) {
            Synod.LOG.log(Level.WARNING, "the handler of " + subscription.name + " failed", error);
        }
        if (!isReplaced()) setActive(true);
        // A handler may have left it set.
        Thread.interrupted();
        if (scope.deferredEnd == null) return Reply.ABSENT;
        return channel.exchange(scope.deferredEnd.with("next", isStopping ? null : true), Channel.END_GRACE_MS);
    }

    private void onHang(boolean mayReplace) {
        if (mayReplace) startThread();
        else setActive(false);
    }

    /** A span has one parent, so a batch continues a trace only if all of its messages have the same. */
    private static Map<String, String> traceHeadersOf(Reply job) {
        if (job.step != null) return job.step.headers();
        long parentCount = job.messages.stream()
                .map(message -> message.headers().get("traceparent"))
                .distinct()
                .count();
        return parentCount == 1 ? new HashMap<>(job.messages.getFirst().headers()) : new HashMap<>();
    }
}
