package example.synod.spring;

import java.util.List;
import java.util.Set;
import javax.sql.DataSource;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.util.ClassUtils;

/** What Spring Data JPA and Hibernate need. Both are optional. */
final class HibernateSupport {
    static final boolean IS_PRESENT = ClassUtils.isPresent(
                    "org.hibernate.Session", HibernateSupport.class.getClassLoader())
            && ClassUtils.isPresent(
                    "org.springframework.orm.jpa.JpaTransactionManager", HibernateSupport.class.getClassLoader());

    private HibernateSupport() {}

    static boolean manages(Object manager) {
        return manager instanceof JpaTransactionManager;
    }

    static DataSource dataSource(Object manager) {
        return ((JpaTransactionManager) manager).getDataSource();
    }

    static boolean hasCache(Object manager) {
        var factory =
                ((JpaTransactionManager) manager).getEntityManagerFactory().unwrap(SessionFactoryImplementor.class);
        Set<String> regions = factory.getCache().getCacheRegionNames();
        return regions != null && !regions.isEmpty()
                || factory.getSessionFactoryOptions().isQueryCacheEnabled();
    }

    /**
     * With open-in-view, a session keeps its connection across transactions. One from outside a scope would write outside
     * it, and one from inside is dead afterwards.
     */
    static void disconnect() {
        if (!IS_PRESENT) return;
        for (SessionImplementor session : idleSessions()) {
            var connection = session.getJdbcCoordinator().getLogicalConnection();
            if (connection.isPhysicallyConnected()) connection.manualDisconnect();
        }
    }

    /** Returns whether an open-in-view session holds entities. A rollback detaches them, so a retry would lose their changes. */
    static boolean hasManagedEntities() {
        return IS_PRESENT
                && idleSessions().stream()
                        .anyMatch(session -> session.getStatistics().getEntityCount() > 0);
    }

    /** As Spring does after a rollback. */
    static void clear() {
        if (IS_PRESENT) idleSessions().forEach(SessionImplementor::clear);
    }

    /** A table that generates ids must commit on its own, because Hibernate keeps the range after a rollback. */
    static boolean isAllocatingIds() {
        return IS_PRESENT
                && StackWalker.getInstance()
                        .walk(frames -> frames.limit(32)
                                .anyMatch(frame -> frame.getClassName().endsWith(".JdbcIsolationDelegate")));
    }

    private static List<SessionImplementor> idleSessions() {
        return TransactionSynchronizationManager.getResourceMap().values().stream()
                .filter(resource -> resource instanceof EntityManagerHolder)
                .map(holder -> ((EntityManagerHolder) holder).getEntityManager().unwrap(SessionImplementor.class))
                .filter(session -> !session.isTransactionInProgress())
                .toList();
    }
}
