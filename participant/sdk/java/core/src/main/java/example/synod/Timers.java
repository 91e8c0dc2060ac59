package example.synod;

import java.time.Duration;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** Delays and timeouts, on the monotonic clock. */
final class Timers {
    private static final ScheduledThreadPoolExecutor EXECUTOR = newDaemonExecutor("synod-timer");

    static {
        // The executor wakes its thread whenever a new task is the first that is due. With this one ahead of them, the
        // timeouts of requests to the agent never are.
        long periodMs = Channel.TIMEOUT_MS / 2;
        EXECUTOR.scheduleWithFixedDelay(() -> {}, periodMs, periodMs, TimeUnit.MILLISECONDS);
    }

    private Timers() {}

    /** Returns an executor with one thread, which does not keep the process from exiting. */
    static ScheduledThreadPoolExecutor newDaemonExecutor(String threadName) {
        var executor = new ScheduledThreadPoolExecutor(1, task -> {
            Thread thread = new Thread(task, threadName);
            thread.setDaemon(true);
            return thread;
        });
        executor.setRemoveOnCancelPolicy(true);
        return executor;
    }

    /** Runs a task after a delay. The task must not block. */
    static ScheduledFuture<?> schedule(Runnable task, long delayMs) {
        return EXECUTOR.schedule(task, delayMs, TimeUnit.MILLISECONDS);
    }

    /** Converts an optional time limit for a request. */
    static Long toMillis(Duration limit) {
        return limit == null ? null : Math.max(limit.toMillis(), 1);
    }

    static long elapsedMs(long sinceNs) {
        return TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - sinceNs);
    }

    /** Sleeps, and returns false if the thread is interrupted. The interrupt stays pending. */
    static boolean sleep(long durationMs) {
        try {
            Thread.sleep(durationMs);
            return true;
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            return false;
        }
    }
}
