package example.synod;

import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.locks.ReentrantLock;

/** The enlisted branches of a scope whose work has succeeded. It runs each phase on all of them in parallel. */
final class EndingBranches {
    /** How long the connections are kept for phase 2, so that a coordinator's failover cannot exhaust a pool. */
    private static final long OUTCOME_WAIT_MS = 250;

    /** Each task has a borrowed connection, so the pools limit the number of threads. */
    private static final Executor THREADS = Executors.newCachedThreadPool(task -> {
        Thread thread = new Thread(null, task, "synod-branch", 0, false);
        thread.setDaemon(true);
        return thread;
    });

    private interface Phase {
        void run(Branch branch) throws SQLException;
    }

    private final List<Branch> branches;
    /** Keeps the timer from releasing a connection during phase 2. */
    private final ReentrantLock connections = new ReentrantLock();

    private Future<?> timer;

    EndingBranches(List<Branch> branches) {
        this.branches = branches;
    }

    void runEndScripts() throws SQLException {
        Throwable error = runInParallel(Branch::end);
        if (error != null) throw Scope.<SQLException>rethrow(error);
    }

    /** Keeps the connections for a limited time if phase 2 can run on all of them, and returns whether it does. */
    boolean hold() {
        if (branches.isEmpty() || branches.stream().anyMatch(branch -> branch.receipt == null)) return false;
        timer = Timers.schedule(() -> THREADS.execute(this::releaseConnections), OUTCOME_WAIT_MS);
        return true;
    }

    /** Runs phase 2, and returns whether it has succeeded everywhere. The agent commits what is left. */
    boolean commit(Reply scripts) {
        connections.lock();
        try {
            if (!branches.stream().allMatch(Branch::holdsConnection)) return false;
            Throwable error = runInParallel(branch -> branch.commit(scripts));
            if (error != null) Synod.LOG.log(Level.DEBUG, "leaving phase 2 to the agent", error);
            return error == null;
        } finally {
            connections.unlock();
        }
    }

    /** Returns the connections to their pools, unless that has happened. */
    void release() {
        if (timer != null) timer.cancel(false);
        releaseConnections();
    }

    private void releaseConnections() {
        connections.lock();
        try {
            branches.forEach(Branch::release);
        } finally {
            connections.unlock();
        }
    }

    /**
     * Returns the first error, or null. It waits for all branches even after an error or an interrupt, because the agent
     * must not roll back during a prepare. The network timeouts limit that wait.
     */
    private Throwable runInParallel(Phase phase) {
        if (branches.isEmpty()) return null;
        List<CompletableFuture<Throwable>> others = new ArrayList<>();
        Throwable first = null;
        try {
            for (Branch branch : branches.subList(1, branches.size())) {
                others.add(CompletableFuture.supplyAsync(() -> errorOf(phase, branch), THREADS));
            }
            phase.run(branches.get(0));
        } catch (Throwable error) {
            first = error;
        }
        for (CompletableFuture<Throwable> other : others) {
            Throwable error = other.join();
            if (first == null) first = error;
        }
        return first;
    }

    private static Throwable errorOf(Phase phase, Branch branch) {
        try {
            phase.run(branch);
            return null;
        } catch (Throwable error) {
            return error;
        }
    }
}
