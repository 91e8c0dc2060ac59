package example.synod;

import java.util.ArrayList;
import java.util.Collections;
import java.util.Comparator;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.Condition;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.LongSupplier;

/**
 * Grants slots, each of which is the right to one of a pool's connections, to the oldest scope first. "Pools" in
 * {@code participant/sdk/protocol.md} specifies it.
 *
 * <p>The last connection is left for {@link Synod#outside}. A scope's depth is the number of holders in whose
 * {@code outside} it has begun. Those may be waiting for it, so deeper scopes go first. One that is deeper than all
 * holders also gets the last connection, because no other might be released.
 */
final class SlotQueue {
    /** A pool that has waiters and grants no slot for this long is stalled, and may be part of a deadlock. */
    private static final long STALL_THRESHOLD_NS = TimeUnit.MILLISECONDS.toNanos(25);
    /** How long a pool keeps a slot for callees after one of them was a deadlock's victim. */
    private static final long RESERVATION_TIME_NS = TimeUnit.SECONDS.toNanos(5);
    /** The protocol's limit for {@code pool_wait}. */
    private static final int MAX_REPORTED_HOLDERS = 64;
    /** How many more grants than waiters are remembered, so that the wait of a burst can be estimated. */
    private static final int SPARE_GRANT_TIMES = 1024;
    /**
     * A queue is flooded once it has admitted this many scopes without becoming empty, and has served at most half of
     * them.
     */
    private static final int MAX_BURST_SIZE = 200;
    /** The fraction of its time limit for which a transaction may have to wait during a burst. */
    private static final int BURST_WAIT_DIVISOR = 4;
    /** The same for a standing queue. */
    private static final int STANDING_WAIT_DIVISOR = 20;

    private static final Comparator<Slot> ORDER = Comparator.comparingInt((Slot slot) -> -slot.depth)
            .thenComparing(slot -> slot.age)
            .thenComparingLong(slot -> slot.arrival);

    /** A scope's slot, or its request for one. */
    final class Slot {
        private final String gtid;
        private final boolean isInitiator;
        private final int depth;
        /** Hexadecimal digits that sort the oldest scope first. */
        private final String age;

        private final long arrival = ++arrivalCount;
        private final Condition wakeup = lock.newCondition();
        private volatile boolean isGranted;

        private Slot(String gtid, boolean isInitiator, int depth, long beganAtMs) {
            this.gtid = gtid;
            this.isInitiator = isInitiator;
            this.depth = depth;
            // A gtid is a UUIDv7, whose first 12 digits are the Unix time in milliseconds.
            this.age = gtid == null ? "%012x".formatted(beganAtMs) : gtid.replace("-", "");
        }

        boolean isGranted() {
            return isGranted;
        }

        /** Returns whether a reservation skips it. */
        private boolean yieldsToCallees() {
            return isInitiator && depth == 0;
        }
    }

    /** One fewer than the pool has connections. */
    private final int slotCount;

    private final LongSupplier clockNs;
    private final ReentrantLock lock = new ReentrantLock();
    private final Set<Slot> holders = new HashSet<>();
    /** Sorted by {@link #ORDER}. */
    private final List<Slot> waiters = new ArrayList<>();
    /** When the queue last became non-empty, followed by the time of each grant since then. */
    private final List<Long> progressNs = new ArrayList<>();
    /**
     * The waiters that want to learn of a stall. Only the first watches the clock, and it wakes the next when it
     * leaves. Otherwise a long queue would wake all of them 40 times a second.
     */
    private final Set<Slot> watchers = new LinkedHashSet<>();

    private long arrivalCount;
    /** Whether the queue has outgrown a burst since it was last empty. */
    private boolean isFlooded;
    /** See {@link #reserveForCallees}. */
    private long reservedUntilNs;

    SlotQueue(int maxConnections, LongSupplier clockNs) {
        this.slotCount = maxConnections - 1;
        this.clockNs = clockNs;
        this.reservedUntilNs = clockNs.getAsLong();
    }

    /**
     * Requests a slot. Returns null if the pool is overloaded, given how long the scope can wait.
     *
     * @param gtid null for a handler
     * @param beganAtMs the scope's start, as a Unix time
     */
    Slot enqueue(String gtid, boolean isInitiator, int depth, long beganAtMs, long maxWaitMs) {
        lock.lock();
        try {
            if (waiters.isEmpty()) {
                progressNs.clear();
                progressNs.add(clockNs.getAsLong());
                isFlooded = false;
            }
            Slot slot = new Slot(gtid, isInitiator, depth, beganAtMs);
            int index = -Collections.binarySearch(waiters, slot, ORDER) - 1;
            if (gtid != null && isOverloaded(countAhead(slot, waiters.subList(0, index)), maxWaitMs)) return null;
            waiters.add(index, slot);
            int grantCount = progressNs.size() - 1;
            isFlooded |= grantCount + waiters.size() >= MAX_BURST_SIZE && waiters.size() >= grantCount;
            grant();
            return slot;
        } finally {
            lock.unlock();
        }
    }

    /** Waits until the slot is granted, or the timeout has passed. */
    void awaitGrant(Slot slot, long timeoutNs) throws InterruptedException {
        lock.lock();
        try {
            long endsAtNs = clockNs.getAsLong() + timeoutNs;
            while (!slot.isGranted) {
                long waitNs = endsAtNs - clockNs.getAsLong();
                if (isFirstWatcher(slot)) waitNs = Math.min(waitNs, STALL_THRESHOLD_NS - nsSinceGrant(0));
                if (waitNs <= 0) return;
                slot.wakeup.awaitNanos(waitNs);
            }
        } finally {
            lock.unlock();
        }
    }

    /** Like {@link #awaitGrant}, but also returns once the pool is stalled. */
    void awaitGrantOrStall(Slot slot, long timeoutNs) throws InterruptedException {
        lock.lock();
        try {
            // The pool may have stalled because of a reservation that has ended since.
            grant();
            watchers.add(slot);
            awaitGrant(slot, timeoutNs);
        } finally {
            stopWatching(slot);
            lock.unlock();
        }
    }

    /** Gives up a slot, or its place in the queue. */
    void release(Slot slot) {
        lock.lock();
        try {
            holders.remove(slot);
            int index = Collections.binarySearch(waiters, slot, ORDER);
            if (index >= 0) waiters.remove(index);
            grant();
        } finally {
            lock.unlock();
        }
    }

    /**
     * Keeps initiators from holding all slots for a few seconds. If two services call each other, their queued
     * initiators would otherwise fill both pools again after each victim.
     */
    void reserveForCallees() {
        lock.lock();
        try {
            reservedUntilNs = clockNs.getAsLong() + RESERVATION_TIME_NS;
        } finally {
            lock.unlock();
        }
    }

    /** Returns the field {@code holders} of {@code pool_wait}. */
    List<String> youngestHolders() {
        lock.lock();
        try {
            List<String> gtids = holders.stream()
                    .map(slot -> slot.gtid)
                    .filter(Objects::nonNull)
                    .sorted()
                    .toList();
            return gtids.subList(Math.max(gtids.size() - MAX_REPORTED_HOLDERS, 0), gtids.size());
        } finally {
            lock.unlock();
        }
    }

    private int countAhead(Slot slot, List<Slot> olderWaiters) {
        if (slot.yieldsToCallees() || admitsInitiator()) return olderWaiters.size();
        return (int)
                olderWaiters.stream().filter(older -> !older.yieldsToCallees()).count();
    }

    /** Expects the waiters ahead of a new one to take as long as the same number of recent grants did. */
    private boolean isOverloaded(int aheadCount, long maxWaitMs) {
        long maxWaitNs = TimeUnit.MILLISECONDS.toNanos(maxWaitMs);
        return aheadCount >= slotCount && nsSinceGrant(aheadCount) > tolerableWaitNs(maxWaitNs);
    }

    /** Returns a shorter time once the queue is too large or too old for a burst, as in CoDel. */
    private long tolerableWaitNs(long maxWaitNs) {
        long ageNs = nsSinceGrant(progressNs.size() - 1);
        boolean isStanding = isFlooded || ageNs > maxWaitNs;
        return maxWaitNs / (isStanding ? STANDING_WAIT_DIVISOR : BURST_WAIT_DIVISOR);
    }

    /** Returns the age of the grant that this many others have followed, or that of the queue if there were fewer. */
    private long nsSinceGrant(int laterCount) {
        return clockNs.getAsLong() - progressNs.get(Math.max(progressNs.size() - 1 - laterCount, 0));
    }

    private void grant() {
        for (Slot next = nextWaiter(); next != null; next = nextWaiter()) {
            waiters.remove(next);
            holders.add(next);
            next.isGranted = true;
            next.wakeup.signal();
            progressNs.add(clockNs.getAsLong());
        }
        int excessCount = progressNs.size() - waiters.size() - SPARE_GRANT_TIMES;
        if (excessCount > 0) progressNs.subList(0, excessCount).clear();
    }

    /** Returns the waiter that gets a slot now, or null. */
    private Slot nextWaiter() {
        if (holders.size() > slotCount) return null;
        boolean admitsInitiator = admitsInitiator();
        for (Slot waiter : waiters) {
            if (!admitsInitiator && waiter.yieldsToCallees()) continue;
            return holders.size() < slotCount || mayTakeLast(waiter) ? waiter : null;
        }
        return null;
    }

    private boolean mayTakeLast(Slot waiter) {
        return holders.stream().allMatch(holder -> holder.depth < waiter.depth);
    }

    private boolean admitsInitiator() {
        if (clockNs.getAsLong() - reservedUntilNs >= 0) return true;
        long initiatorCount = holders.stream().filter(slot -> slot.isInitiator).count();
        return initiatorCount == 0 || initiatorCount + 1 < slotCount;
    }

    private boolean isFirstWatcher(Slot slot) {
        return !watchers.isEmpty() && watchers.iterator().next() == slot;
    }

    private void stopWatching(Slot slot) {
        boolean wasFirst = isFirstWatcher(slot);
        watchers.remove(slot);
        if (wasFirst && !watchers.isEmpty()) watchers.iterator().next().wakeup.signal();
    }
}
