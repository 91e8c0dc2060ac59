package example.synod.testing;

import example.synod.Scope;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import jakarta.persistence.EntityTransaction;
import java.util.Deque;
import javax.sql.DataSource;
import org.hibernate.FlushMode;
import org.hibernate.Session;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.dao.support.DataAccessUtils;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * The persistence context of a test's transaction. A scope uses it like that of open-in-view, so the entities that the
 * test has loaded stay managed.
 */
record SharedSession(JpaTransactionManager manager, EntityManager entities) {
    /** Returns null if the manager does not use JPA. */
    static SharedSession of(Object manager) {
        if (!(manager instanceof JpaTransactionManager jpa)) return null;
        var holder = (EntityManagerHolder) TransactionSynchronizationManager.getResource(jpa.getEntityManagerFactory());
        return holder == null ? null : new SharedSession(jpa, holder.getEntityManager());
    }

    DataSource dataSource() {
        return manager.getDataSource();
    }

    /** Writes the test's pending changes, which must precede the scope's savepoint to survive its rollback. */
    void flush() {
        // Hibernate takes each scope's commit for a real one, and fills its second-level cache.
        TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
                manager.getEntityManagerFactory().getCache().evictAll();
            }
        });
        try {
            if (!entities.getTransaction().getRollbackOnly()) entities.flush();
        } catch (RuntimeException error) {
            throw DataAccessUtils.translateIfNecessary(error, manager.getJpaDialect());
        }
    }

    /**
     * Ends Hibernate's transaction, but not that of the database, and binds the session for the scope. Pushes the reverse
     * of each action onto {@code undo}.
     */
    void lend(TrackedConnection connection, Deque<Runnable> undo) {
        EntityTransaction transaction = entities.getTransaction();
        boolean isRollbackOnly = transaction.getRollbackOnly();
        connection.isHeld = true;
        undo.push(() -> connection.isHeld = false);
        undo.push(() -> reconnect(connection, isRollbackOnly));
        if (isRollbackOnly) transaction.rollback();
        else transaction.commit();

        EntityManagerFactory factory = manager.getEntityManagerFactory();
        TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(entities));
        undo.push(() -> TransactionSynchronizationManager.unbindResource(factory));
    }

    /** Keeps the pending changes in memory for the rest of a scope. Its abort discards them. */
    void skipFlushIn(Scope scope) {
        Session session = entities.unwrap(Session.class);
        FlushMode previous = session.getHibernateFlushMode();
        // Spring has set this for a read-only transaction, and restores the previous mode itself.
        if (previous == FlushMode.MANUAL) return;
        session.setHibernateFlushMode(FlushMode.MANUAL);
        scope.afterCompletion(outcome -> session.setHibernateFlushMode(previous));
    }

    private void reconnect(TrackedConnection connection, boolean isRollbackOnly) {
        SessionImplementor session = entities.unwrap(SessionImplementor.class);
        var logical = session.getJdbcCoordinator().getLogicalConnection();
        if (logical.isPhysicallyConnected()) logical.manualDisconnect();
        Runnable restoreRedirects = Redirects.handBack(connection);
        try {
            entities.getTransaction().begin();
            // A lazy data source would otherwise borrow its connection later.
            session.doWork(TrackedConnection::find);
        } finally {
            restoreRedirects.run();
        }
        if (isRollbackOnly) entities.getTransaction().setRollbackOnly();
    }
}
