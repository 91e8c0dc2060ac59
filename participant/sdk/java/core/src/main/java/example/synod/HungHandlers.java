package example.synod;

import java.lang.System.Logger.Level;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Keeps the handlers that outlast their timeout from stopping one consumer or step.
 *
 * <p>Nothing can stop a blocked thread. A handler that is still running shortly after its timeout is therefore
 * <i>hung</i>: its scope is abandoned, its worker is replaced, and its message is not handled again in this process until
 * it returns.
 */
final class HungHandlers {
    /** How long after its timeout a handler counts as hung. The agent waits 1 s for its {@code end}. */
    private static final long HANG_DELAY_MS = 250;
    /** Each hung handler keeps a thread, and whatever that is blocked on. The protocol prescribes this limit. */
    private static final int MAX_COUNT = 32;

    /** A job was rejected, because its handler is still running past its timeout. No application code gets this. */
    static final class StillRunningException extends AbortedException {
        StillRunningException(String message) {
            super(message, 504, "deadline", null);
        }
    }

    /** Learns that a handler hangs. It is called on another thread, before that handler's {@link #watch} returns. */
    interface Listener {
        void onHang(boolean mayReplaceWorker);
    }

    private final String subject;
    private final AtomicInteger hungCount = new AtomicInteger();
    /** The running handlers, by the source and id of a message, or the key of a confirm or cancel. */
    private final Map<List<String>, Scope> running = new HashMap<>();

    HungHandlers(String subject) {
        this.subject = subject;
    }

    /** Runs a job's handler, or throws if a part of that job is running already. */
    void watch(Scope scope, Reply job, Worker.JobHandler handler, Listener listener) throws Throwable {
        List<List<String>> recorded = admit(identitiesOf(job), scope);
        // Set by the handler's return or by the timer, whichever is first.
        var isSettled = new AtomicBoolean();
        var abandoned = new CompletableFuture<Void>();
        Runnable onTimeout = () -> {
            // A framework commits before the handler returns, and that commit may outlast the timeout.
            if (scope.hasEnded() || isSettled.getAndSet(true)) return;
            try {
                abandon(scope, listener);
            } finally {
                abandoned.complete(null);
            }
        };
        Future<?> timer = Timers.schedule(
                () -> new Thread(onTimeout, "synod-watchdog").start(), scope.remainingMs() + HANG_DELAY_MS);
        try {
            handler.handle(job);
        } finally {
            timer.cancel(false);
            if (isSettled.getAndSet(true)) {
                abandoned.join();
                hungCount.decrementAndGet();
            }
            remove(recorded);
        }
    }

    private void abandon(Scope scope, Listener listener) {
        boolean mayReplace = hungCount.incrementAndGet() <= MAX_COUNT;
        String problem = "a handler of " + subject + " is still running after its timeout";
        if (mayReplace) {
            Synod.LOG.log(Level.WARNING, problem + "; replacing its worker");
        } else {
            Synod.LOG.log(
                    Level.ERROR,
                    problem + ", and so are " + MAX_COUNT + " others, so its worker is not replaced; "
                            + "give their blocking calls a timeout, and restart the process");
        }
        listener.onHang(mayReplace);
        scope.abandon();
    }

    /** Returns the identities that it has recorded as running. */
    private synchronized List<List<String>> admit(List<List<String>> identities, Scope scope) {
        for (List<String> identity : identities) {
            if (running.containsKey(identity)) throw refusalAfter(running.get(identity));
        }
        // The other messages of a hung batch must be able to run again alone.
        if (identities.size() > 1) return List.of();
        running.put(identities.get(0), scope);
        return identities;
    }

    private synchronized void remove(List<List<String>> identities) {
        identities.forEach(running::remove);
    }

    private static AbortedException refusalAfter(Scope earlier) {
        String message = "the handler of an earlier attempt is still running in this process";
        // Neither the loss of the earlier attempt's agent nor an outage of its database is the message's fault.
        if (earlier.remainingMs() > 0) return new RetryableException(message, null);
        if (earlier.isWaitingForConnection()) {
            return new RetryableException(message + ", because its pool provided no connection in time", null);
        }
        return new StillRunningException(message + ", past its timeout; give its blocking calls a timeout");
    }

    private static List<List<String>> identitiesOf(Reply job) {
        if (job.step != null) return List.of(List.of(job.step.context().idempotencyKey()));
        return job.messages.stream()
                .map(message -> List.of(message.source(), message.id()))
                .toList();
    }
}
