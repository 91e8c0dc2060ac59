package example.synod.spring;

import example.synod.Scope;
import example.synod.UsageException;
import java.util.ArrayList;
import java.util.List;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.transaction.event.TransactionPhase;
import org.springframework.transaction.event.TransactionalApplicationListener;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Takes a local transaction's synchronizations from Spring, which would report its commit before the global outcome.
 */
final class DeferredCallbacks implements TransactionSynchronization {
    private final List<TransactionSynchronization> taken = new ArrayList<>();
    private boolean hasFinishedBeforeCommit;

    @Override
    public void beforeCompletion() {
        hasFinishedBeforeCommit = true;
        takeRegistered();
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
            if (SpringFramework.isInfrastructure(callback)) {
                TransactionSynchronizationManager.registerSynchronization(callback);
            } else if (callback != this) {
                taken.add(callback);
            }
        }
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
    void run(Scope.Outcome outcome) {
        if (taken.isEmpty()) return;
        List<TransactionSynchronization> callbacks = List.copyOf(taken);
        taken.clear();
        int status = switch (outcome) {
            case COMMITTED -> STATUS_COMMITTED;
            case ABORTED -> STATUS_ROLLED_BACK;
            case UNKNOWN -> STATUS_UNKNOWN;
        };
        Runnable rebind = SpringFramework.unbindAll();
        try {
            if (status == STATUS_COMMITTED) TransactionSynchronizationUtils.invokeAfterCommit(callbacks);
        } finally {
            TransactionSynchronizationUtils.invokeAfterCompletion(callbacks, status);
            rebind.run();
        }
    }

    /** Throws if a callback depends on the outcome, which a callee never learns. */
    void rejectIfOutcomeIsNeeded() {
        for (TransactionSynchronization callback : taken) {
            String name = callback.getClass().getName();
            Class<?> implementer = ReflectionUtils.findMethod(callback.getClass(), "afterCommit")
                    .getDeclaringClass();
            boolean needsOutcome = implementer != TransactionSynchronization.class;
            if (name.startsWith("org.springframework.transaction.event.")) {
                var listener = (TransactionalApplicationListener<?>)
                        new DirectFieldAccessor(callback).getPropertyValue("listener");
                TransactionPhase phase = listener.getTransactionPhase();
                needsOutcome = phase == TransactionPhase.AFTER_COMMIT || phase == TransactionPhase.AFTER_ROLLBACK;
                name = listener.getListenerId();
            }
            if (needsOutcome) {
                throw new UsageException("a service that joins responds before the outcome, so " + name
                        + " cannot run; publish a message");
            }
        }
    }
}
