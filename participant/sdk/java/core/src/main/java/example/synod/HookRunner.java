package example.synod;

import example.synod.Scope.Outcome;
import java.lang.System.Logger.Level;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;

/** Runs the hooks of callees, which respond before their outcome is known. */
final class HookRunner {
    /** Each waiting call holds a background thread and a connection to the agent. */
    private static final int MAX_WAITING_CALLS = 256;
    /** The agent replies to {@code await_commit} after 5 s at the latest. */
    private static final long POLL_TIMEOUT_MS = 10_000;

    private static final long RECONNECT_DELAY_MS = 250;
    /** A transaction's default deadline. */
    private static final long SHUTDOWN_WAIT_MS = 30_000;

    private static final Executor THREADS = Executors.newCachedThreadPool(task -> {
        Thread thread = new Thread(null, task, "synod-hooks", 0, false);
        thread.setDaemon(true);
        return thread;
    });

    private final Agent agent;
    private final Semaphore slots = new Semaphore(MAX_WAITING_CALLS);

    HookRunner(Agent agent) {
        this.agent = agent;
    }

    /** Reserves the right to wait, for a call that is about to prepare. */
    void acquireSlot() {
        if (slots.tryAcquire()) return;
        String message = MAX_WAITING_CALLS + " calls are waiting to run their after-commit hooks, which is the limit; "
                + "check for slow hooks and for callers that are slow to commit";
        throw new RetryableException(message, null);
    }

    void releaseSlot() {
        slots.release();
    }

    /** Waits in the background for the ticket in the reply to {@code end}, runs the hooks, and releases their slot. */
    void runAfterOutcome(String gtid, Reply ending, List<Consumer<Outcome>> hooks) {
        THREADS.execute(() -> {
            try {
                run(gtid, awaitOutcome(gtid, ending), hooks);
            } finally {
                releaseSlot();
            }
        });
    }

    /** Runs all the hooks, even if one fails. */
    void run(String gtid, Outcome outcome, List<Consumer<Outcome>> hooks) {
        for (Consumer<Outcome> hook : hooks) {
            try {
                hook.accept(outcome);
            } catch (Throwable error) {
                reportFailure(gtid, error);
            }
        }
    }

    void reportFailure(String gtid, Throwable error) {
        Synod.LOG.log(Level.ERROR, "a hook of " + gtid + " failed", error);
        countFailure(false);
    }

    /** Waits for the hooks that a shutdown would lose. */
    void drain() throws InterruptedException {
        if (slots.tryAcquire(MAX_WAITING_CALLS, SHUTDOWN_WAIT_MS, TimeUnit.MILLISECONDS)) {
            slots.release(MAX_WAITING_CALLS);
        } else {
            int count = MAX_WAITING_CALLS - slots.availablePermits();
            Synod.LOG.log(
                    Level.WARNING, "the hooks of {0} calls have not run, and are lost if the process exits", count);
        }
    }

    private Outcome awaitOutcome(String gtid, Reply ending) {
        Request request = new Request("await_commit").with("ticket", ending.ticket);
        long beganAtNs = System.nanoTime();
        while (Timers.elapsedMs(beganAtNs) < ending.timeoutMs) {
            try {
                Outcome outcome = agent.request(request, POLL_TIMEOUT_MS).outcome;
                if (outcome != null) return outcome;
            } catch (SynodException error) {
                Synod.LOG.log(Level.DEBUG, "cannot get the outcome of " + gtid, error);
                if (!Timers.sleep(RECONNECT_DELAY_MS)) break;
            }
        }
        Synod.LOG.log(Level.ERROR, "the after-commit hooks of {0} expired before its outcome was known", gtid);
        countFailure(true);
        return Outcome.UNKNOWN;
    }

    private void countFailure(boolean hasExpired) {
        try {
            agent.request(new Request("hook_failed").with("expired", hasExpired), Channel.TIMEOUT_MS);
        } catch (SynodException error) {
            Synod.LOG.log(Level.DEBUG, "cannot report a failed hook to the agent", error);
        }
    }
}
