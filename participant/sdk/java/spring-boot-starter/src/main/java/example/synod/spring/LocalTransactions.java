package example.synod.spring;

import example.synod.RegisteredPool;
import example.synod.Scope;
import example.synod.SynodException;
import example.synod.Transaction;
import example.synod.UsageException;
import example.synod.Work;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BooleanSupplier;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Intercepts a transaction manager, whose transactions in a scope all run in one branch.
 *
 * <p>Their commit only flushes, and their callbacks wait for the scope's outcome. Hibernate updates its cache as soon
 * as {@code Connection.commit} returns, so the transaction of the scope's own method, the <i>outermost</i>, commits
 * globally there.
 */
final class LocalTransactions implements MethodInterceptor {
    private static final ThreadLocal<Outermost> OUTERMOST = new ThreadLocal<>();
    /** The thread's open transactions, innermost first. */
    private static final ThreadLocal<Deque<OpenTransaction>> OPEN = ThreadLocal.withInitial(ArrayDeque::new);

    private final PlatformTransactionManager manager;
    private final List<RegisteredPool> pools;
    /** Whether the ORM updates a cache or runs listeners as soon as its connection has committed. */
    private final BooleanSupplier actsOnCommit;
    /** What to undo on the thread when a transaction completes. */
    private final Map<TransactionStatus, Deque<Runnable>> cleanups = new ConcurrentHashMap<>();

    /** The method that has opened a scope. */
    static final class Outermost {
        private final Scope scope = Scope.current();
        private final String name;
        private TransactionStatus status;
        boolean hasRolledBack;

        /** Takes the name that Spring gives the method's transaction. */
        Outermost(String name) {
            this.name = name;
        }

        /** Returns whether this is the definition of the method's own transaction. */
        boolean begins(TransactionDefinition definition) {
            return scope == Scope.current() && status == null && name.equals(definition.getName());
        }

        <T, E extends Throwable> T run(Work<T, E> method) throws E {
            Outermost outer = OUTERMOST.get();
            OUTERMOST.set(this);
            try {
                return method.run();
            } finally {
                OUTERMOST.set(outer);
            }
        }
    }

    /**
     * A local transaction that has begun in a scope, and has not completed.
     *
     * @param earlierResources the keys of the resources that the thread had when the transaction's work began
     * @param detector null unless this is a new JDBC transaction in the scope
     */
    private record OpenTransaction(
            LocalTransactions owner,
            TransactionStatus status,
            Scope scope,
            Set<Object> earlierResources,
            SuspensionDetector detector) {}

    LocalTransactions(PlatformTransactionManager manager, List<RegisteredPool> pools, BooleanSupplier actsOnCommit) {
        this.manager = manager;
        this.pools = pools;
        this.actsOnCommit = actsOnCommit;
    }

    /** Returns whether the method that has opened this thread's scope has a local transaction. */
    static boolean hasOutermost() {
        Outermost outermost = OUTERMOST.get();
        return outermost != null && outermost.scope == Scope.current() && outermost.status != null;
    }

    static boolean suspends(TransactionDefinition definition) {
        return definition.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW
                || definition.getPropagationBehavior() == TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
    }

    /**
     * Rolls back the local transactions that the work has left open, and fails the scope if there are any.
     *
     * @param enclosing the transaction at which to stop, or null
     * @return the scope's error, or null if none was open
     */
    static UsageException rollBackAbandoned(Scope scope, TransactionStatus enclosing) {
        UsageException error = null;
        for (OpenTransaction open : List.copyOf(OPEN.get())) {
            if (open.scope != scope || open.status == enclosing) break;
            error = scope.reject("the work left a local transaction open; commit or roll back each one that it begins");
            try {
                open.owner.complete(open.status, false);
            } catch (RuntimeException expected) {
                // A savepoint is gone with its branch.
            }
        }
        return error;
    }

    /** Follows a manager that is not a bean, which may have suspended or resumed the innermost local transaction. */
    static void detectSuspension() {
        for (OpenTransaction open : OPEN.get()) {
            // Its completion unbinds the connection too.
            if (open.status.isCompleted()) return;
            if (open.detector != null) open.detector.check();
            if (open.status.isNewTransaction()) return;
        }
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        String name = invocation.getMethod().getName();
        if (name.equals("getTransaction")) {
            return begin((TransactionDefinition) invocation.getArguments()[0]);
        }
        if (!name.equals("commit") && !name.equals("rollback")) return invocation.proceed();
        TransactionStatus status = (TransactionStatus) invocation.getArguments()[0];
        boolean commits = name.equals("commit");
        UsageException abandoned = isOutermost(status) ? rollBackAbandoned(OUTERMOST.get().scope, status) : null;
        complete(status, commits && abandoned == null);
        if (commits && abandoned != null) throw abandoned;
        return null;
    }

    private TransactionStatus begin(TransactionDefinition given) {
        TransactionDefinition definition = given == null ? TransactionDefinition.withDefaults() : given;
        Scope scope = Scope.current();
        Outermost outermost = OUTERMOST.get();
        boolean isOutermost = outermost != null && outermost.begins(definition);
        boolean suspends = !isOutermost && suspends(definition);
        if (isOutermost && !RollbackRules.applyTo(definition)) {
            throw scope.reject(
                    "a checked exception of " + definition.getName() + " would commit, because Synod cannot reach "
                            + "its TransactionInterceptor; declare that as a bean, or remove @Transactional");
        }

        Deque<Runnable> cleanup = new ArrayDeque<>();
        // A transaction that a callback begins encloses a scope like any other.
        if (Scope.setInLocalCallbacks(false)) cleanup.push(() -> Scope.setInLocalCallbacks(true));
        try {
            if (suspends && scope != null) {
                HibernateSupport.disconnect();
                cleanup.push(HibernateSupport::disconnect);
            }
            // Without a scope, this leaves the thread's local transactions, and the scope that has submitted its task.
            if (suspends) cleanup.push(Scope.suspend());
            // This transaction may borrow its connection late, while another manager's has suspended the scope.
            boolean isOptional = definition.getPropagationBehavior() == TransactionDefinition.PROPAGATION_SUPPORTS;
            if (suspends || (scope != null && !isOptional)) pools.forEach(pool -> cleanup.push(pool.pin()));
            TransactionStatus status = manager.getTransaction(definition);
            if (isOutermost) outermost.status = status;
            boolean commitsBeforeScope = !isOutermost && Scope.current() != null && status.isNewTransaction();
            if (commitsBeforeScope && actsOnCommit.getAsBoolean()) {
                UsageException error = scope.reject("Hibernate's second-level cache or post-commit listeners would act "
                        + "before the global commit; the method that begins the global transaction "
                        + "must be @Transactional with this transaction manager");
                completeInScope(scope, status, false);
                throw error;
            }
            if (scope != null) {
                Set<Object> resources = Set.copyOf(
                        TransactionSynchronizationManager.getResourceMap().keySet());
                OpenTransaction open = new OpenTransaction(this, status, scope, resources, detectorFor(status));
                OPEN.get().push(open);
                cleanup.push(() -> OPEN.get().remove(open));
            }
            if (!cleanup.isEmpty()) cleanups.put(status, cleanup);
            return status;
        } catch (RuntimeException | Error error) {
            cleanup.forEach(Runnable::run);
            throw error;
        }
    }

    /** Another manager can suspend only a JDBC transaction, since it does not recognize that of JPA. */
    private SuspensionDetector detectorFor(TransactionStatus status) {
        boolean isNewInScope = status.isNewTransaction() && Scope.current() != null;
        if (!isNewInScope || !TransactionSynchronizationManager.isSynchronizationActive()) return null;
        if (!(manager instanceof DataSourceTransactionManager jdbc)) return null;
        SuspensionDetector detector = new SuspensionDetector(jdbc.getDataSource(), pools);
        TransactionSynchronizationManager.registerSynchronization(detector);
        return detector;
    }

    private void complete(TransactionStatus status, boolean commits) {
        Deque<Runnable> cleanup = cleanups.remove(status);
        try {
            if (Scope.current() != null) completeInScope(Scope.current(), status, commits);
            else if (commits) LocalCallbacks.during(status, () -> manager.commit(status));
            else LocalCallbacks.during(status, () -> manager.rollback(status));
        } finally {
            if (cleanup != null) cleanup.forEach(Runnable::run);
        }
    }

    private void completeInScope(Scope scope, TransactionStatus status, boolean commits) {
        boolean isOutermost = isOutermost(status);
        boolean rollsBack = !commits || status.isRollbackOnly();
        if (isOutermost) OUTERMOST.get().hasRolledBack = rollsBack;
        // A read-only transaction has nothing to undo, and Spring handles a nested or participating one.
        boolean mayHaveWritten = isOutermost || !status.isReadOnly();
        boolean abortsScope = rollsBack && status.isNewTransaction() && mayHaveWritten;
        boolean ownsCallbacks = status instanceof DefaultTransactionStatus own && own.isNewSynchronization();
        boolean defersCallbacks = ownsCallbacks && (abortsScope || !rollsBack);

        DeferredCallbacks callbacks = new DeferredCallbacks(scope, isOutermost);
        if (defersCallbacks) TransactionSynchronizationManager.registerSynchronization(callbacks);
        Runnable onConnectionCommit = () -> {
            if (defersCallbacks) {
                if (!callbacks.hasFinishedBeforeCommit()) {
                    throw scope.reject("a before-commit callback called commit on its connection; remove that call");
                }
                // The last flush may have registered more.
                callbacks.takeRegistered();
            }
            if (isOutermost) {
                scope.commit();
                if (defersCallbacks) callbacks.runAfterLocalCommit();
            }
        };

        try {
            if (commits) scope.commitLocally(() -> manager.commit(status), onConnectionCommit);
            else manager.rollback(status);
            // A transaction that never borrowed a connection has not committed the scope yet.
            if (!rollsBack && isOutermost) scope.commit();
        } catch (RuntimeException | Error error) {
            if (status.isNewTransaction() || error instanceof UsageException) scope.fail(error);
            for (Throwable cause = error; cause != null; cause = cause.getCause()) {
                if (cause instanceof SynodException own) throw own;
            }
            throw error;
        } finally {
            for (OpenTransaction open : OPEN.get()) {
                if (open.status == status) callbacks.takeResources(open.earlierResources);
            }
        }
        if (abortsScope) {
            // Spring's commit rolls back without an exception only after the method's own setRollbackOnly.
            if (commits) Transaction.current().ifPresent(Transaction::setRollbackOnly);
            scope.reject(
                    "a local transaction has rolled back, so the global one cannot commit; "
                            + "use NESTED to undo only a part of the work"
                            + "; see https://synod.example/blob/main/coordinator/docs/develop/java/mistakes.md#catching-the-exception-of-a-transactional-method");
        }
    }

    private static boolean isOutermost(TransactionStatus status) {
        return OUTERMOST.get() != null && OUTERMOST.get().status == status;
    }
}
