package example.synod.testing;

import example.synod.Scope;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.Advised;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.jdbc.UncategorizedSQLException;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.AbstractTransactionStatus;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The adapter for Spring's {@code @Transactional} tests. It hides the test's transaction from Spring while a scope runs,
 * and redirects the pool to its connection. The starter then does what it does in production.
 */
final class SpringTransactions implements MethodInterceptor {
    private static final boolean HAS_JPA = TestStandIn.isPresent("org.springframework.orm.jpa.JpaTransactionManager")
            && TestStandIn.isPresent("org.hibernate.Session");

    /** The thread's transactions, including those that only participate, innermost first. */
    private static final ThreadLocal<Deque<OpenTransaction>> OPEN = ThreadLocal.withInitial(ArrayDeque::new);
    /** The callbacks that wait for the test's transaction. Null unless that is set aside. */
    private static final ThreadLocal<List<Consumer<Scope.Outcome>>> POSTPONED = new ThreadLocal<>();

    /** The test's persistence context, while a scope uses it. */
    private static final ThreadLocal<SharedSession> SHARED_SESSION = new ThreadLocal<>();

    /** {@code name} is the one that Spring reports inside the transaction. */
    private record OpenTransaction(
            PlatformTransactionManager manager,
            TransactionStatus status,
            int propagation,
            String name,
            JoinedMessages messages,
            Runnable afterCompletion) {}

    /**
     * The messages of an application's transaction that has joined the test's. Its rollback only marks the test's
     * transaction, so no connection reports it.
     */
    private static final class JoinedMessages {
        final List<Runnable> undo = new ArrayList<>();
        boolean hasFailed;
    }

    /** Adds the interceptor to the starter's proxy of each transaction manager. */
    static final class Installer implements BeanPostProcessor {
        @Override
        public Object postProcessAfterInitialization(Object bean, String name) {
            if (bean instanceof PlatformTransactionManager && bean instanceof Advised proxy && !proxy.isFrozen()) {
                proxy.addAdvice(0, new SpringTransactions());
            }
            return bean;
        }
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        return switch (invocation.getMethod().getName()) {
            case "getTransaction" -> begin(invocation);
            case "commit", "rollback" -> complete(invocation);
            default -> invocation.proceed();
        };
    }

    private static Object begin(MethodInvocation invocation) throws Throwable {
        int propagation = invocation.getArguments()[0] instanceof TransactionDefinition definition
                ? definition.getPropagationBehavior()
                : TransactionDefinition.PROPAGATION_REQUIRED;
        // Such a transaction leaves that of the test, as it does without Synod.
        Runnable restoreRedirects = suspends(propagation) ? Redirects.clear() : () -> {};
        try {
            var status = (TransactionStatus) invocation.proceed();
            var manager = (PlatformTransactionManager) invocation.getThis();
            String name = TransactionSynchronizationManager.getCurrentTransactionName();
            JoinedMessages messages = messagesOf(status, propagation);
            OPEN.get().push(new OpenTransaction(manager, status, propagation, name, messages, restoreRedirects));
            return status;
        } catch (Throwable error) {
            restoreRedirects.run();
            throw error;
        }
    }

    /** Returns null unless this transaction, which has just begun, is part of the test's. */
    private static JoinedMessages messagesOf(TransactionStatus status, int propagation) {
        OpenTransaction outer = OPEN.get().peek();
        if (outer == null || status.isNewTransaction() || !status.hasTransaction()) return null;
        if (outer.messages != null) return outer.messages;
        boolean joinsTest = TestTransaction.isActive() && POSTPONED.get() == null && !hasLeftTest();
        return joinsTest && propagation != TransactionDefinition.PROPAGATION_SUPPORTS ? new JoinedMessages() : null;
    }

    /** Runs an action if the application's transaction has joined the test's, and would roll back in production. */
    static void onRollback(Runnable undo) {
        OpenTransaction open = OPEN.get().peek();
        if (open != null && open.messages != null) open.messages.undo.add(undo);
    }

    /** Notes the failure of a transaction that is about to complete. */
    private static void noteFailure(MethodInvocation invocation) {
        boolean isMarked = invocation.getArguments()[0] instanceof AbstractTransactionStatus status
                && status.isLocalRollbackOnly();
        if (!isMarked && invocation.getMethod().getName().equals("commit")) return;
        // Inside a savepoint, the connection reports the rollback.
        if (OPEN.get().stream().anyMatch(open -> open.status.hasSavepoint())) return;
        OpenTransaction open = OPEN.get().peek();
        if (open != null && open.messages != null) open.messages.hasFailed = true;
    }

    private static Object complete(MethodInvocation invocation) throws Throwable {
        noteFailure(invocation);
        try {
            return invocation.proceed();
        } finally {
            forgetCompleted();
        }
    }

    /** The starter rolls back abandoned transactions without passing this interceptor. */
    private static void forgetCompleted() {
        for (OpenTransaction open : List.copyOf(OPEN.get())) {
            if (!open.status.isCompleted()) continue;
            OPEN.get().remove(open);
            if (open.messages != null && open.messages.hasFailed) open.messages.undo.forEach(Runnable::run);
            open.afterCompletion.run();
        }
    }

    private static boolean suspends(int propagation) {
        return propagation == TransactionDefinition.PROPAGATION_REQUIRES_NEW
                || propagation == TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
    }

    /** Keeps the callbacks of a scope that has committed to a savepoint. Returns false for any other scope. */
    static boolean postpone(Consumer<Scope.Outcome> callbacks) {
        return POSTPONED.get() != null && !hasLeftTest() && POSTPONED.get().add(callbacks);
    }

    /** Without Synod, a method that joins the test's transaction does not flush either, and tests depend on that. */
    static void skipFinalFlush() {
        SharedSession session = SHARED_SESSION.get();
        if (session == null || hasLeftTest()) return;
        session.skipFlushIn(Scope.current());
    }

    private static boolean hasLeftTest() {
        return OPEN.get().stream()
                .limit(Math.max(OPEN.get().size() - 1, 0))
                .anyMatch(open -> suspends(open.propagation));
    }

    /**
     * Sets the test's transaction aside until the result is run. If the application has opened its own inside it, both
     * stay, so that the starter rejects the scope.
     */
    static Runnable setTestAside() {
        forgetCompleted();
        OpenTransaction test = OPEN.get().peekLast();
        boolean isInTestTransaction = test != null
                && POSTPONED.get() == null
                && TestTransaction.isActive()
                && TransactionSynchronizationManager.isActualTransactionActive();
        boolean hasOwnTransaction = OPEN.get().stream()
                .anyMatch(open -> open != test && open.propagation != TransactionDefinition.PROPAGATION_SUPPORTS);
        if (!isInTestTransaction || hasOwnTransaction) return () -> {};
        // Only the name shows that a manager that is not a bean has begun another transaction.
        if (!Objects.equals(test.name, TransactionSynchronizationManager.getCurrentTransactionName())) return () -> {};

        Deque<Runnable> undo = new ArrayDeque<>();
        try {
            setAside(test.manager, undo);
            return () -> runAll(undo);
        } catch (RuntimeException | Error error) {
            runAll(undo);
            throw error;
        }
    }

    /** Pushes the reverse of each action onto {@code undo}. */
    private static void setAside(PlatformTransactionManager manager, Deque<Runnable> undo) {
        SharedSession session = HAS_JPA ? SharedSession.of(manager) : null;
        if (session != null) session.flush();
        DataSource source = manager instanceof DataSourceTransactionManager jdbc ? jdbc.getDataSource() : null;
        TrackedConnection connection = boundConnection(session == null ? source : session.dataSource());

        List<Consumer<Scope.Outcome>> postponed = new ArrayList<>();
        POSTPONED.set(postponed);
        undo.push(() -> {
            POSTPONED.remove();
            postponed.forEach(SpringTransactions::runAfterTest);
        });

        TransactionStatus suspension = manager.getTransaction(
                new DefaultTransactionDefinition(TransactionDefinition.PROPAGATION_NOT_SUPPORTED));
        // In production, a scope begins without synchronization.
        TransactionSynchronizationManager.clearSynchronization();
        undo.push(() -> {
            TransactionSynchronizationManager.initSynchronization();
            manager.commit(suspension);
        });

        if (connection == null) return;
        undo.push(Redirects.add(connection));
        if (session == null) return;
        session.lend(connection, undo);
        SHARED_SESSION.set(session);
        undo.push(SHARED_SESSION::remove);
    }

    /** Returns the connection of the thread's transaction, or null if Synod does not manage its pool. */
    private static TrackedConnection boundConnection(DataSource source) {
        if (source == null) return null;
        Connection connection = DataSourceUtils.getConnection(source);
        try {
            return TrackedConnection.find(connection);
        } catch (SQLException error) {
            throw new UncategorizedSQLException("finding the connection of the test's transaction", null, error);
        } finally {
            DataSourceUtils.releaseConnection(connection, source);
        }
    }

    private static void runAfterTest(Consumer<Scope.Outcome> callbacks) {
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                callbacks.accept(status == STATUS_COMMITTED ? Scope.Outcome.COMMITTED : Scope.Outcome.ABORTED);
            }
        });
    }

    /** Runs the remaining actions even after an error, so that later tests find the thread without a transaction. */
    private static void runAll(Deque<Runnable> actions) {
        if (actions.isEmpty()) return;
        try {
            actions.pop().run();
        } finally {
            runAll(actions);
        }
    }
}
