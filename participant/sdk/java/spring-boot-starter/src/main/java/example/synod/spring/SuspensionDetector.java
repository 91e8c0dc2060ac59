package example.synod.spring;

import example.synod.RegisteredPool;
import example.synod.Scope;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import javax.sql.DataSource;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Suspends the scope when a transaction manager that is not a bean suspends a local transaction. Libraries such as
 * ShedLock create such a manager for {@code REQUIRES_NEW}, and the starter cannot intercept it.
 *
 * <p>Spring also calls {@link #suspend} when a transaction begins on another data source, which stays in the scope. Only
 * a real suspension then unbinds the connection, so {@link #check} decides later.
 */
final class SuspensionDetector implements TransactionSynchronization {
    private final Scope scope = Scope.current();
    private final DataSource dataSource;
    private final List<RegisteredPool> pools;
    private final Object connectionHolder;
    /** What to undo when the transaction resumes. */
    private final Deque<Runnable> cleanup = new ArrayDeque<>();

    private boolean maySuspend;

    /** Follows the transaction that has just begun on this data source. */
    SuspensionDetector(DataSource dataSource, List<RegisteredPool> pools) {
        this.dataSource = dataSource;
        this.pools = pools;
        this.connectionHolder = TransactionSynchronizationManager.getResource(dataSource);
    }

    @Override
    public void suspend() {
        maySuspend = true;
    }

    /** Suspends or resumes the scope, so that it matches the transaction. */
    void check() {
        if (!maySuspend) return;
        boolean isBound = TransactionSynchronizationManager.getResource(dataSource) == connectionHolder;
        // Inside a transaction on another data source, Spring calls `resume` only when that one ends.
        if (isBound) resumeScope();
        else if (Scope.current() == scope) suspendScope();
    }

    @Override
    public void resume() {
        maySuspend = false;
        resumeScope();
    }

    private void suspendScope() {
        HibernateSupport.disconnect();
        cleanup.push(HibernateSupport::disconnect);
        cleanup.push(Scope.suspend());
        pools.forEach(pool -> cleanup.push(pool.pin()));
    }

    private void resumeScope() {
        while (!cleanup.isEmpty()) cleanup.pop().run();
    }
}
