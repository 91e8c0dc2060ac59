package example.synod.spring;

import example.synod.Scope;
import java.util.List;
import java.util.Objects;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;

/**
 * Ends the synchronizations that were registered after a savepoint, when that is rolled back. Spring would keep them,
 * and report the enclosing transaction's commit to them.
 */
final class SavepointCallbacks implements Runnable {
    private final String transactionName = TransactionSynchronizationManager.getCurrentTransactionName();
    private final List<TransactionSynchronization> earlier = registered();

    /** They complete at once, so that a library which registers one per transaction can register another. */
    @Override
    public void run() {
        // Another transaction's synchronizations may be older than the savepoint.
        if (!Objects.equals(transactionName, TransactionSynchronizationManager.getCurrentTransactionName())) return;
        List<TransactionSynchronization> all = registered();
        List<TransactionSynchronization> undone =
                all.stream().filter(this::isUndone).toList();
        if (undone.isEmpty()) return;
        TransactionSynchronizationManager.clearSynchronization();
        TransactionSynchronizationManager.initSynchronization();
        all.stream()
                .filter(callback -> !isUndone(callback))
                .forEach(TransactionSynchronizationManager::registerSynchronization);

        // As after any rollback, their writes commit alone.
        Runnable rebind = SpringFramework.unbindAll();
        Runnable resumeScope = Scope.suspend();
        try {
            undone.forEach(TransactionSynchronization::beforeCompletion);
            TransactionSynchronizationUtils.invokeAfterCompletion(
                    undone, TransactionSynchronization.STATUS_ROLLED_BACK);
        } finally {
            resumeScope.run();
            rebind.run();
        }
    }

    private boolean isUndone(TransactionSynchronization callback) {
        boolean isOwn = callback instanceof SuspensionDetector || callback instanceof DeferredCallbacks;
        return !isOwn
                && !SpringFramework.isInfrastructure(callback)
                && earlier.stream().noneMatch(known -> known == callback);
    }

    private static List<TransactionSynchronization> registered() {
        return TransactionSynchronizationManager.isSynchronizationActive()
                ? TransactionSynchronizationManager.getSynchronizations()
                : List.of();
    }
}
