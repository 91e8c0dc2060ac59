package example.synod;

import java.time.Duration;
import java.util.concurrent.ScheduledFuture;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;

/** Delays and timeouts, on the monotonic clock. */
final class Timers {
    private static final ScheduledThreadPoolExecutor EXECUTOR = new ScheduledThreadPoolExecutor(1, task -> {
        Thread thread = new Thread(task, "synod-timer");
        thread.setDaemon(true);
        return thread;
    });

    static {
        EXECUTOR.setRemoveOnCancelPolicy(true);
    }

    private Timers() {}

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
