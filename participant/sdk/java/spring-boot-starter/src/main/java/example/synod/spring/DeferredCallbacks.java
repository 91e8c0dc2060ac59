package example.synod.spring;

import example.synod.Scope;
import example.synod.StandIn;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;

/**
 * Takes a local transaction's synchronizations from Spring, which would report its commit before the global outcome.
 */
final class DeferredCallbacks implements TransactionSynchronization {
    private final Scope scope;
    /** Whether the local transaction's commit is also that of the scope. */
    private final boolean isOutermost;

    private final List<TransactionSynchronization> taken = new ArrayList<>();
    /** What the callbacks expect to find in {@link TransactionSynchronizationManager} on the thread that runs them. */
    private final Map<Object, Object> resources = new HashMap<>();

    private boolean hasFinishedBeforeCommit;

    DeferredCallbacks(Scope scope, boolean isOutermost) {
        this.scope = scope;
        this.isOutermost = isOutermost;
    }

    @Override
    public void beforeCompletion() {
        hasFinishedBeforeCommit = true;
        takeRegistered();
        StandIn testMode = StandIn.current();
        if (testMode != null && isOutermost) testMode.skipFinalFlush();
    }

    /** Returns whether Spring has run the before-commit callbacks. An earlier commit is therefore not Spring's. */
    boolean hasFinishedBeforeCommit() {
        return hasFinishedBeforeCommit;
    }

    /** Takes all synchronizations except those that release sessions and connections, which must happen on time. */
    void takeRegistered() {
        List<TransactionSynchronization> registered = TransactionSynchronizationManager.getSynchronizations();
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        for (TransactionSynchronization callback : registered) {
            if (SpringFramework.isInfrastructure(callback) || callback instanceof SuspensionDetector) {
                TransactionSynchronizationManager.registerSynchronization(callback);
            } else if (callback != this) {
                // A callee waits for its outcome only if it has a callback.
                if (taken.isEmpty()) scope.afterOutcome(this::run);
                taken.add(callback);
            }
        }
    }

    /**
     * In a callee, takes the resources that the completed transaction has left bound. Its callbacks would unbind them,
     * but run on another thread, so this thread's next request would find them.
     */
    void takeResources(Set<Object> earlierKeys) {
        if (scope.kind() != Scope.Kind.CALLEE || taken.isEmpty()) return;
        resources.putAll(TransactionSynchronizationManager.getResourceMap());
        resources.keySet().removeAll(earlierKeys);
        resources.values().removeIf(SpringFramework::isInfrastructure);
        resources.keySet().forEach(TransactionSynchronizationManager::unbindResourceIfPossible);
    }

    /**
     * After the global commit, has Spring run the callbacks before it closes the persistence context, so that entities
     * can still load.
     */
    void runAfterLocalCommit() {
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCommit() {
                run(Scope.Outcome.COMMITTED);
            }
        });
    }

    /** Runs the callbacks once, without the thread's transactions, so that their writes commit alone. */
    private void run(Scope.Outcome outcome) {
        if (taken.isEmpty()) return;
        List<TransactionSynchronization> callbacks = List.copyOf(taken);
        taken.clear();
        StandIn testMode = StandIn.current();
        boolean isPostponed = testMode != null
                && outcome == Scope.Outcome.COMMITTED
                && testMode.postpone(testOutcome -> run(callbacks, testOutcome));
        if (!isPostponed) run(callbacks, outcome);
    }

    private void run(List<TransactionSynchronization> callbacks, Scope.Outcome outcome) {
        int status = switch (outcome) {
            case COMMITTED -> STATUS_COMMITTED;
            case ABORTED -> STATUS_ROLLED_BACK;
            case UNKNOWN -> STATUS_UNKNOWN;
        };
        Runnable rebind = SpringFramework.unbindAll();
        try {
            resources.forEach(TransactionSynchronizationManager::bindResource);
            invoke(callbacks, status);
        } finally {
            resources.keySet().forEach(TransactionSynchronizationManager::unbindResourceIfPossible);
            rebind.run();
        }
    }

    private void invoke(List<TransactionSynchronization> callbacks, int status) {
        try {
            if (status == STATUS_COMMITTED) TransactionSynchronizationUtils.invokeAfterCommit(callbacks);
        } finally {
            for (TransactionSynchronization callback : callbacks) {
                try {
                    callback.afterCompletion(status);
                } catch (Throwable error) {
                    // As in Spring, this reaches neither the caller nor the other callbacks.
                    scope.reportFailedHook(error);
                }
            }
        }
    }
}
