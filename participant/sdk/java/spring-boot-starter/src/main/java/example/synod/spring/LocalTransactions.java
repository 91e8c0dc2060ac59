package example.synod.spring;

import example.synod.EnlistingDataSource;
import example.synod.Scope;
import example.synod.SynodException;
import example.synod.UsageException;
import example.synod.Work;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.event.TransactionPhase;
import org.springframework.transaction.event.TransactionalApplicationListener;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionSynchronizationUtils;
import org.springframework.util.ReflectionUtils;

/**
 * Intercepts a transaction manager, whose transactions in a scope all run in one branch.
 *
 * <p>Their commit only flushes, and their callbacks wait for the scope's outcome. Hibernate updates its cache as soon as
 * {@code Connection.commit} returns, so the transaction of the scope's own method, the <i>outermost</i>, commits globally there.
 */
final class LocalTransactions implements MethodInterceptor {
    private static final ThreadLocal<Outermost> OUTERMOST = new ThreadLocal<>();
    private static final Set<Integer> SUSPENDING =
            Set.of(TransactionDefinition.PROPAGATION_REQUIRES_NEW, TransactionDefinition.PROPAGATION_NOT_SUPPORTED);

    private final PlatformTransactionManager manager;
    private final List<EnlistingDataSource> sources;
    private final boolean hasCache;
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

    LocalTransactions(PlatformTransactionManager manager, List<EnlistingDataSource> sources, boolean hasCache) {
        this.manager = manager;
        this.sources = sources;
        this.hasCache = hasCache;
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        String name = invocation.getMethod().getName();
        if (name.equals("getTransaction"))
            return begin((TransactionDefinition) invocation.getArguments()[0]);
        if (!name.equals("commit") && !name.equals("rollback")) return invocation.proceed();
        TransactionStatus status = (TransactionStatus) invocation.getArguments()[0];
        Deque<Runnable> cleanup = cleanups.remove(status);
        try {
            if (Scope.current() == null) return invocation.proceed();
            complete(Scope.current(), status, name.equals("commit"));
            return null;
        } finally {
            if (cleanup != null) cleanup.forEach(Runnable::run);
        }
    }

    private TransactionStatus begin(TransactionDefinition given) {
        TransactionDefinition definition = given == null ? TransactionDefinition.withDefaults() : given;
        Scope scope = Scope.current();
        Outermost outermost = OUTERMOST.get();
        boolean isOutermost = outermost != null
                && outermost.scope == scope
                && outermost.status == null
                && outermost.name.equals(definition.getName());
        boolean suspends = !isOutermost && SUSPENDING.contains(definition.getPropagationBehavior());
        Deque<Runnable> cleanup = new ArrayDeque<>();
        try {
            if (suspends && scope != null) {
                HibernateSupport.disconnect();
                cleanup.push(HibernateSupport::disconnect);
                cleanup.push(Scope.suspend());
            }
            // Another manager's transaction does not suspend this one, whose connection may be borrowed during it.
            boolean isOptional = definition.getPropagationBehavior() == TransactionDefinition.PROPAGATION_SUPPORTS;
            if (suspends || scope != null && !isOptional) sources.forEach(source -> cleanup.push(source.pin()));
            TransactionStatus status = manager.getTransaction(definition);
            if (isOutermost) outermost.status = status;
            if (hasCache && !isOutermost && Scope.current() != null && status.isNewTransaction()) {
                complete(scope, status, false);
                throw new UsageException(
                        "with Hibernate's second-level cache, the method that begins the global transaction "
                                + "must be @Transactional with this transaction manager");
            }
            if (!cleanup.isEmpty()) cleanups.put(status, cleanup);
            return status;
        } catch (RuntimeException | Error error) {
            cleanup.forEach(Runnable::run);
            throw error;
        }
    }

    private void complete(Scope scope, TransactionStatus status, boolean commits) {
        Outermost outermost = OUTERMOST.get();
        boolean isOutermost = outermost != null && outermost.status == status;
        boolean rollsBack = !commits || status.isRollbackOnly();
        // A read-only transaction has nothing to undo, and a nested or participating one is Spring's concern.
        boolean aborts = rollsBack && status.isNewTransaction() && (isOutermost || !status.isReadOnly());
        if (isOutermost) outermost.hasRolledBack = rollsBack;
        Callbacks callbacks = new Callbacks();
        boolean defers =
                (aborts || !rollsBack) && status instanceof DefaultTransactionStatus own && own.isNewSynchronization();
        if (defers) {
            TransactionSynchronizationManager.registerSynchronization(callbacks);
            scope.afterCompletion(callbacks::run);
        }
        try {
            if (!commits) manager.rollback(status);
            else
                scope.commitLocally(() -> manager.commit(status), () -> {
                    if (defers && !callbacks.hasStarted)
                        throw new UsageException("a before-commit callback must not commit");
                    // The last flush may have registered more.
                    if (defers) callbacks.beforeCompletion();
                    if (isOutermost) scope.commit();
                    // They may still need the persistence context.
                    if (isOutermost) callbacks.giveBack();
                });
            if (!rollsBack && scope.kind() == Scope.Kind.CALLEE) callbacks.rejectAfterCommit();
            // It may have had no connection.
            if (!rollsBack && isOutermost) scope.commit();
        } catch (RuntimeException | Error error) {
            if (status.isNewTransaction() || error instanceof UsageException) scope.fail(error);
            for (Throwable cause = error; cause != null; cause = cause.getCause()) {
                if (cause instanceof SynodException own) throw own;
            }
            throw error;
        }
        if (aborts)
            scope.fail(new UsageException("a local transaction has rolled back, so the global one cannot commit"));
    }

    /** Takes a local transaction's synchronizations from Spring, which would report its commit too early. */
    private static final class Callbacks implements TransactionSynchronization {
        /** These release sessions and connections, which must happen on time. */
        private static final Pattern INFRASTRUCTURE =
                Pattern.compile("org\\.(springframework\\.(jdbc|orm)|mybatis)\\..*");

        private final List<TransactionSynchronization> taken = new ArrayList<>();
        boolean hasStarted;

        @Override
        public void beforeCompletion() {
            hasStarted = true;
            List<TransactionSynchronization> all = TransactionSynchronizationManager.getSynchronizations();
            TransactionSynchronizationManager.clearSynchronization();
            TransactionSynchronizationManager.initSynchronization();
            for (TransactionSynchronization callback : all) {
                if (!INFRASTRUCTURE.matcher(callback.getClass().getName()).matches()) taken.add(callback);
                else TransactionSynchronizationManager.registerSynchronization(callback);
            }
        }

        void giveBack() {
            taken.forEach(TransactionSynchronizationManager::registerSynchronization);
            taken.clear();
        }

        void run(Scope.Outcome outcome) {
            try {
                if (outcome == Scope.Outcome.COMMITTED) TransactionSynchronizationUtils.invokeAfterCommit(taken);
            } finally {
                TransactionSynchronizationUtils.invokeAfterCompletion(
                        taken,
                        switch (outcome) {
                            case COMMITTED -> STATUS_COMMITTED;
                            case ABORTED -> STATUS_ROLLED_BACK;
                            case UNKNOWN -> STATUS_UNKNOWN;
                        });
            }
        }

        void rejectAfterCommit() {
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
}
