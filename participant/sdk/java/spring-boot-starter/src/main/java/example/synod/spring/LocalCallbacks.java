package example.synod.spring;

import example.synod.Scope;
import org.springframework.core.PriorityOrdered;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Reports that a local transaction outside a scope has ended, before the application's callbacks run. Spring keeps the
 * transaction bound to the thread until they have returned, so it would otherwise seem to enclose a scope that they begin.
 */
final class LocalCallbacks implements TransactionSynchronization, PriorityOrdered {
    private LocalCallbacks() {}

    /** Runs the commit or rollback of a transaction. */
    static void during(TransactionStatus status, Runnable completion) {
        boolean ownsCallbacks = status instanceof DefaultTransactionStatus own && own.isNewSynchronization();
        if (ownsCallbacks && TransactionSynchronizationManager.isSynchronizationActive()) {
            TransactionSynchronizationManager.registerSynchronization(new LocalCallbacks());
        }
        try {
            completion.run();
        } finally {
            Scope.setInLocalCallbacks(false);
        }
    }

    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    @Override
    public void afterCommit() {
        Scope.setInLocalCallbacks(true);
    }

    @Override
    public void afterCompletion(int status) {
        Scope.setInLocalCallbacks(true);
    }
}
