package example.synod;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import example.synod.SlotQueue.Slot;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;

/** A scope's wait for a connection: first for a slot, and then for the pool itself. */
final class PoolWait {
    /** The time that a pool has for a login, even if the wait for a slot has used up the lock timeout. */
    private static final long MIN_CHECKOUT_TIMEOUT_MS = 1_000;
    /** How soon a waiter checks again if it had nothing to report, or could not report it. */
    private static final long REPORT_RECHECK_DELAY_MS = 250;

    private final Scope scope;
    private final RegisteredPool pool;
    private final long beganAtNs = System.nanoTime();
    private final long maxWaitMs;

    PoolWait(Scope scope, RegisteredPool pool) {
        this.scope = scope;
        this.pool = pool;
        this.maxWaitMs = Math.min(scope.lockTimeoutMs, scope.remainingMs());
    }

    Slot acquireSlot() {
        boolean isInitiator = scope.kind() == Scope.Kind.INITIATOR;
        Slot slot = pool.slots.enqueue(scope.gtid, isInitiator, depth(), scope.beganAtMs, maxWaitMs);
        if (slot == null) {
            String message = pool + " is overloaded, so the transaction was rejected instead of queued; "
                    + "retry later, reduce the load, or enlarge the pool";
            throw new RetryableException(message, RetryableException.OVERLOAD, null);
        }
        try {
            if (!slot.isGranted()) await(slot);
            return slot;
        } catch (RuntimeException | Error error) {
            pool.slots.release(slot);
            throw error;
        }
    }

    /** Takes a connection from the pool, which code outside any scope can exhaust. */
    Connection checkOut() throws SQLException {
        long timeoutMs = Math.max(scope.lockTimeoutMs - Timers.elapsedMs(beganAtNs), MIN_CHECKOUT_TIMEOUT_MS);
        long untilDeadlineMs = Math.max(scope.remainingMs(), 0) + 1;
        return pool.adapter.borrow(Duration.ofMillis(Math.min(timeoutMs, untilDeadlineMs)));
    }

    /** Returns the number of the pool's holders that wait for this scope on its thread. */
    private int depth() {
        ThreadState thread = ThreadState.get();
        // A suspended scope can borrow a connection late, for a pool that it has pinned.
        if (thread.suspended.contains(scope)) return 0;
        return (int) thread.suspendedHolders(pool).count();
    }

    private void await(Slot slot) {
        try {
            while (true) {
                if (scope.gtid == null) pool.slots.awaitGrant(slot, remainingNs());
                else pool.slots.awaitGrantOrStall(slot, remainingNs());
                if (slot.isGranted()) return;
                if (remainingNs() <= 0) throw timeoutError();
                long delayNs = MILLISECONDS.toNanos(report());
                pool.slots.awaitGrant(slot, Math.min(delayNs, remainingNs()));
            }
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
            throw new AbortedException("interrupted while waiting for a connection of " + pool, 500, null, interrupt);
        }
    }

    /** Sends {@code pool_wait} if the scope could be part of a deadlock. Returns the delay until the next report. */
    private long report() {
        if (!scope.mayBlockOthers) return REPORT_RECHECK_DELAY_MS;
        List<String> holders = pool.slots.youngestHolders();
        if (holders.isEmpty()) return REPORT_RECHECK_DELAY_MS;
        Request request =
                new Request("pool_wait").with("database", pool.database).with("holders", holders);
        try {
            Long delayMs = scope.requestUnlessBusy(request).delayMs;
            return delayMs != null ? delayMs : REPORT_RECHECK_DELAY_MS;
        } catch (RetryableException error) {
            if (scope.kind() == Scope.Kind.CALLEE && "deadlock".equals(error.reason())) pool.slots.reserveForCallees();
            throw error;
        }
    }

    private long remainingNs() {
        return MILLISECONDS.toNanos(maxWaitMs) - (System.nanoTime() - beganAtNs);
    }

    private AbortedException timeoutError() {
        if (maxWaitMs < scope.lockTimeoutMs) {
            String message = "the deadline expired while waiting for a connection of " + pool
                    + "; enlarge the pool, or run fewer transactions at once";
            return new AbortedException(message, 504, "deadline", null);
        }
        String message = pool + " had no free connection within the lock timeout of " + maxWaitMs + " ms; "
                + "enlarge the pool, shorten its transactions, or raise the agent's lock_timeout_ms";
        return new RetryableException(message, null);
    }
}
