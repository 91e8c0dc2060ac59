package example.synod;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.locks.ReentrantLock;

/**
 * Hands out the scripts of a scope's branches, and records for the agent which were taken. Another thread may begin a
 * call, so each change is atomic with its request.
 */
final class Enlistments {
    /** The scripts in the opening reply contain relative timeouts, so they must start within this time. */
    private static final long OFFER_LIFETIME_MS = 1_000;

    private record Enlistment(Branch branch, long startUs) {}

    private final Scope scope;
    /** Null in a scope whose branches the agent does not track. */
    private final Map<String, Reply.Scripts> offers;

    private final long openedAtNs = System.nanoTime();
    private final Map<String, Enlistment> byDatabase = new HashMap<>();
    /** The databases on which the agent is known to reject a branch. */
    private volatile List<String> rejected;

    /** Keeps enlistments and statements apart from a request for a lock, which another thread may send. */
    private final ReentrantLock ordering = new ReentrantLock(true);

    private boolean hasCalled;

    Enlistments(Scope scope, Reply opening) {
        this.scope = scope;
        this.offers = opening.branches;
        this.rejected = opening.rejected;
    }

    void declareKey(String key) {
        scope.exclusively(() -> {
            if (!byDatabase.isEmpty()) {
                throw new UsageException("independentBy was called after the scope had used a database; "
                        + "call it before the first statement");
            }
            rejected = scope.request(new Request("independent").with("key", key)).rejected;
            return null;
        });
    }

    boolean isRejected(RegisteredPool pool) {
        String name = databaseOf(pool);
        return name != null && rejected.contains(name);
    }

    Reply.Scripts takeScripts(Branch branch) {
        String name = databaseOf(branch.pool);
        return scope.exclusively(() -> {
            if (byDatabase.containsKey(name)) {
                throw new UsageException("this scope has enlisted another connection to the database of " + branch.pool
                        + "; use that one, or name the other database");
            }
            boolean isOffered = offers != null && offers.get(name) != null && !rejected.contains(name);
            boolean haveOffersExpired = hasCalled || Timers.elapsedMs(openedAtNs) >= OFFER_LIFETIME_MS;
            Reply.Scripts scripts = isOffered && !haveOffersExpired
                    ? offers.get(name)
                    : scope.request(scope.branchRequest(branch.pool)).scripts;
            byDatabase.put(name, new Enlistment(branch, TimeUnit.NANOSECONDS.toMicros(System.nanoTime() - openedAtNs)));
            return scripts;
        });
    }

    /** Sends {@code call} with the branches that precede it. Each later branch must ask the agent. */
    Reply sendCall(Request call) {
        return scope.exclusively(() -> {
            hasCalled = true;
            return scope.request(call.with("branches", report()));
        });
    }

    /** Sends {@code lock} with the branches that precede it, whose snapshots could hide the previous holder's writes. */
    Reply sendLock(Request lock) {
        return inOrder(() -> scope.exclusively(() -> scope.request(lock.with("branches", report(true)))));
    }

    /** Waits for a lock that is being taken, and records that a later one would follow this statement. */
    void beforeStatement(Branch branch) {
        inOrder(() -> branch.hasStatements = true);
        scope.checkOpen();
    }

    /** Runs an enlistment, or another action that must wholly precede or follow each lock. */
    <T, E extends Throwable> T inOrder(Work<T, E> action) throws E {
        ordering.lock();
        try {
            return action.run();
        } finally {
            ordering.unlock();
        }
    }

    /** Returns the field {@code branches} of a request, or null if the agent expects none. */
    Map<String, Object> report() {
        return report(false);
    }

    private Map<String, Object> report(boolean isForLock) {
        if (offers == null) return null;
        Map<String, Object> reports = new HashMap<>();
        byDatabase.forEach((database, enlistment) -> {
            Map<String, Object> report = new HashMap<>(Map.of("start_us", enlistment.startUs));
            if (enlistment.branch.receipt != null) report.put("receipt", enlistment.branch.receipt);
            if (isForLock) report.put("has_statements", enlistment.branch.hasStatements);
            reports.put(database, report);
        });
        return reports;
    }

    /** Returns null if the pool names no database, and the agent has not offered exactly one. */
    private String databaseOf(RegisteredPool pool) {
        boolean hasOneOffer = offers != null && offers.size() == 1;
        return pool.database == null && hasOneOffer ? offers.keySet().iterator().next() : pool.database;
    }
}
