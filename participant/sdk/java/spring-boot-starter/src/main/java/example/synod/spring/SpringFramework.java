package example.synod.spring;

import example.synod.Scope;
import example.synod.TransactionFramework;
import example.synod.UsageException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.BooleanSupplier;
import java.util.regex.Pattern;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Separates a scope from the connections and transactions that Spring has bound to the thread. */
final class SpringFramework implements TransactionFramework {
    private static final Pattern DATABASE_PACKAGES =
            Pattern.compile("org\\.(springframework\\.(jdbc|orm)|mybatis\\.spring)\\..*");

    final Monitors monitors = new Monitors();

    /** Returns whether a resource or synchronization holds a database session or connection for Spring. */
    static boolean isInfrastructure(Object object) {
        return DATABASE_PACKAGES.matcher(object.getClass().getName()).matches();
    }

    @Override
    public boolean enlistsAutomatically() {
        return true;
    }

    @Override
    public void detectSuspension() {
        LocalTransactions.detectSuspension();
    }

    @Override
    public boolean needsLocalConnection() {
        return HibernateSupport.isAllocatingIds();
    }

    @Override
    public boolean allowsRetry() {
        return !HibernateSupport.hasManagedEntities();
    }

    @Override
    public void beforeScope() {
        if (DataSources.HAS_DYNAMIC_DATASOURCE) DynamicTransactions.requireNone();
        boolean holdsConnection = TransactionSynchronizationManager.getResourceMap().values().stream()
                .anyMatch(ConnectionHolder.class::isInstance);
        if (holdsConnection || TransactionSynchronizationManager.isActualTransactionActive()) {
            throw new UsageException(
                    "a global transaction cannot begin inside a local one; "
                            + "annotate the outermost @Transactional method, use REQUIRES_NEW with its manager, "
                            + "or remove @Transactional from the test unless it has @SynodTestMode"
                            + "; see https://synod.example/blob/main/coordinator/docs/develop/java/mistakes.md#beginning-inside-a-local-transaction");
        }
        HibernateSupport.disconnect();
    }

    @Override
    public void beforeWork(Scope scope) {
        if (HibernateSupport.IS_PRESENT) UnsavedChanges.rememberLoaded();
    }

    @Override
    public void beforeStatement(Scope scope, BooleanSupplier mayWrite) {
        boolean mayHoldMonitor = scope.kind() == Scope.Kind.CALLEE && !monitors.isEmpty();
        if (mayHoldMonitor && mayWrite.getAsBoolean()) monitors.checkNoneHeld(scope);
    }

    @Override
    public Runnable onSavepoint() {
        return new SavepointCallbacks();
    }

    @Override
    public void beforePrepare(Scope scope) {
        if (HibernateSupport.IS_PRESENT) UnsavedChanges.check(scope);
    }

    @Override
    public void afterWork(Scope scope) {
        LocalTransactions.rollBackAbandoned(scope, null);
    }

    @Override
    public void afterScope(boolean hasFailed) {
        HibernateSupport.disconnect();
        if (hasFailed) HibernateSupport.clear();
    }

    @Override
    public Runnable suspend() {
        return unbindAll();
    }

    /**
     * Unbinds the thread's transactions until the result is run. {@code NOT_SUPPORTED} would not be enough: it suspends
     * only one manager's transaction, and keeps an open-in-view session with its pending changes.
     */
    static Runnable unbindAll() {
        Runnable resumeSynchronizations = suspendSynchronizations();
        Map<Object, Object> resources = new HashMap<>(TransactionSynchronizationManager.getResourceMap());
        resources.values().removeIf(resource -> !isInfrastructure(resource));
        resources.keySet().forEach(TransactionSynchronizationManager::unbindResource);

        String name = TransactionSynchronizationManager.getCurrentTransactionName();
        Integer isolation = TransactionSynchronizationManager.getCurrentTransactionIsolationLevel();
        boolean isReadOnly = TransactionSynchronizationManager.isCurrentTransactionReadOnly();
        boolean isActive = TransactionSynchronizationManager.isActualTransactionActive();
        TransactionSynchronizationManager.clear();
        return () -> {
            TransactionSynchronizationManager.setCurrentTransactionName(name);
            TransactionSynchronizationManager.setCurrentTransactionIsolationLevel(isolation);
            TransactionSynchronizationManager.setCurrentTransactionReadOnly(isReadOnly);
            TransactionSynchronizationManager.setActualTransactionActive(isActive);
            resources.forEach(TransactionSynchronizationManager::bindResource);
            resumeSynchronizations.run();
        };
    }

    private static Runnable suspendSynchronizations() {
        if (!TransactionSynchronizationManager.isSynchronizationActive()) return () -> {};
        List<TransactionSynchronization> suspended = TransactionSynchronizationManager.getSynchronizations();
        suspended.forEach(TransactionSynchronization::suspend);
        return () -> {
            TransactionSynchronizationManager.initSynchronization();
            for (TransactionSynchronization synchronization : suspended) {
                synchronization.resume();
                TransactionSynchronizationManager.registerSynchronization(synchronization);
            }
        };
    }
}
