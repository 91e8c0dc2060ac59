package example.synod.spring;

import example.synod.UsageException;
import jakarta.persistence.Entity;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Set;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.hibernate.Version;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.event.spi.EventType;
import org.springframework.core.annotation.AnnotatedElementUtils;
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

    /** The starter uses Hibernate's SPI and the name of one internal class, which any major version may change. */
    static void checkVersion() {
        VersionCheck.require("Hibernate", Version.getVersionString(), "6.6", "7");
    }

    static boolean manages(Object manager) {
        return manager instanceof JpaTransactionManager;
    }

    static DataSource dataSource(Object manager) {
        return ((JpaTransactionManager) manager).getDataSource();
    }

    static SessionFactoryImplementor sessionFactory(Object manager) {
        var factory = ((JpaTransactionManager) manager).getEntityManagerFactory();
        try {
            return factory.unwrap(SessionFactoryImplementor.class);
        } catch (RuntimeException otherProvider) {
            throw new UsageException("Synod does not support the JPA provider of " + factory + "; use Hibernate");
        }
    }

    static List<Object> listeners(SessionFactoryImplementor factory, EventType<?> type) {
        List<Object> found = new ArrayList<>();
        // This is the only way to visit them that is not deprecated.
        factory.getEventEngine()
                .getListenerRegistry()
                .getEventListenerGroup(type)
                .fireEventOnEachListener(found, (listener, list) -> list.add(listener));
        return found;
    }

    static boolean hasPostCommitListeners(Object manager) {
        return Stream.<EventType<?>>of(
                        EventType.POST_COMMIT_INSERT, EventType.POST_COMMIT_UPDATE, EventType.POST_COMMIT_DELETE)
                .anyMatch(type -> !listeners(sessionFactory(manager), type).isEmpty());
    }

    /** Returns whether a method's argument is an entity, or a collection that holds one. */
    static boolean holdsEntity(Object argument) {
        if (!IS_PRESENT || argument == null) return false;
        if (argument instanceof Collection<?> elements) {
            return elements.stream().anyMatch(HibernateSupport::holdsEntity);
        }
        return AnnotatedElementUtils.hasAnnotation(argument.getClass(), Entity.class);
    }

    static boolean hasCache(Object manager) {
        SessionFactoryImplementor factory = sessionFactory(manager);
        Set<String> regions = factory.getCache().getCacheRegionNames();
        return regions != null && !regions.isEmpty()
                || factory.getSessionFactoryOptions().isQueryCacheEnabled();
    }

    /**
     * Releases the connections of open-in-view sessions, which otherwise keep them across transactions. A connection
     * from outside a scope cannot be used inside it, and one from inside cannot be used afterwards.
     */
    static void disconnect() {
        if (!IS_PRESENT) return;
        for (SessionImplementor session : idleSessions()) {
            var connection = session.getJdbcCoordinator().getLogicalConnection();
            if (connection.isPhysicallyConnected()) connection.manualDisconnect();
        }
    }

    /**
     * Returns whether an open-in-view session holds entities. A rollback detaches them, so a retry would lose their
     * changes.
     */
    static boolean hasManagedEntities() {
        return IS_PRESENT
                && idleSessions().stream()
                        .anyMatch(session -> session.getStatistics().getEntityCount() > 0);
    }

    /** Detaches the entities of an open-in-view session, as Spring does after a rollback. */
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

    /** Returns the thread's open-in-view sessions that have no transaction. */
    static List<SessionImplementor> idleSessions() {
        return TransactionSynchronizationManager.getResourceMap().values().stream()
                .filter(resource -> resource instanceof EntityManagerHolder)
                .map(holder -> ((EntityManagerHolder) holder).getEntityManager().unwrap(SessionImplementor.class))
                .filter(session -> !session.isTransactionInProgress())
                .toList();
    }
}
