package example.synod;

import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Executors;

/** Runs the end scripts of a scope's branches in parallel. */
final class EndScripts {
    /** Each task has a borrowed connection, so the pools limit the number of threads. */
    private static final Executor THREADS = Executors.newCachedThreadPool(task -> {
        Thread thread = new Thread(null, task, "synod-branch", 0, false);
        thread.setDaemon(true);
        return thread;
    });

    private EndScripts() {}

    /**
     * Throws the first error. It waits for all branches even after an error or an interrupt, because the agent
     * must not roll back during a prepare. The network timeouts limit that wait.
     */
    static void run(List<Branch> branches) throws SQLException {
        if (branches.isEmpty()) return;
        List<CompletableFuture<Throwable>> others = new ArrayList<>();
        Throwable first = null;
        try {
            for (Branch branch : branches.subList(1, branches.size())) {
                others.add(CompletableFuture.supplyAsync(() -> errorOf(branch), THREADS));
            }
            branches.get(0).end();
        } catch (Throwable error) {
            first = error;
        }
        for (CompletableFuture<Throwable> other : others) {
            Throwable error = other.join();
            if (first == null) first = error;
        }
        if (first != null) throw Scope.<SQLException>rethrow(first);
    }

    private static Throwable errorOf(Branch branch) {
        try {
            branch.end();
            return null;
        } catch (Throwable error) {
            return error;
        }
    }
}
