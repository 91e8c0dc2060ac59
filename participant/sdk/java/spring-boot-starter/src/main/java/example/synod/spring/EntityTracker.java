package example.synod.spring;

import example.synod.Scope;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.hibernate.Hibernate;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SharedSessionContractImplementor;
import org.hibernate.event.service.spi.EventListenerRegistry;
import org.hibernate.event.spi.EventType;
import org.hibernate.event.spi.MergeContext;
import org.hibernate.event.spi.MergeEvent;
import org.hibernate.event.spi.MergeEventListener;
import org.hibernate.event.spi.PersistContext;
import org.hibernate.event.spi.PersistEvent;
import org.hibernate.event.spi.PersistEventListener;
import org.hibernate.event.spi.PostLoadEvent;
import org.hibernate.event.spi.PreUpdateEvent;
import org.hibernate.metamodel.mapping.BasicEntityIdentifierMapping;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.proxy.HibernateProxy;

/**
 * Keeps Hibernate's entities from contradicting an abort. A rollback leaves generated ids and versions in memory, so
 * this restores them. It also rejects a retry that saves an entity from before the attempt, which a previous attempt
 * may have changed.
 */
final class EntityTracker implements PersistEventListener, MergeEventListener {
    private final Map<Scope, TrackedEntities> scopes = new ConcurrentHashMap<>();

    private static final class TrackedEntities {
        /** Restores each entity's id and version to those before its first write. */
        final Map<Object, Runnable> restorers = new IdentityHashMap<>();
        /** The entities that a retry has loaded itself. */
        final Set<Object> loaded = Collections.newSetFromMap(new IdentityHashMap<>());
    }

    static void install(SessionFactoryImplementor factory) {
        EventListenerRegistry registry = factory.getEventEngine().getListenerRegistry();
        // Several transaction managers may share a factory.
        if (isInstalled(factory)) return;
        EntityTracker tracker = new EntityTracker();
        registry.prependListeners(EventType.PERSIST, tracker);
        registry.prependListeners(EventType.PERSIST_ONFLUSH, tracker);
        registry.appendListeners(EventType.MERGE, tracker);
        registry.getEventListenerGroup(EventType.POST_LOAD).appendListener(tracker::onPostLoad);
        registry.getEventListenerGroup(EventType.PRE_UPDATE).appendListener(tracker::onPreUpdate);
        UnsavedChanges.install(registry);
    }

    static boolean isInstalled(SessionFactoryImplementor factory) {
        return HibernateSupport.listeners(factory, EventType.MERGE).stream().anyMatch(EntityTracker.class::isInstance);
    }

    @Override
    public void onPersist(PersistEvent event) {
        remember(event.getObject(), event.getObject(), event.getEntityName(), event.getSession());
    }

    @Override
    public void onPersist(PersistEvent event, PersistContext context) {
        onPersist(event);
    }

    @Override
    public void onMerge(MergeEvent event) {
        Scope scope = Scope.current();
        if (event.getResult() == null || !Hibernate.isInitialized(event.getOriginal())) return;
        Object original = Hibernate.unproxy(event.getOriginal());
        UnsavedChanges.onMerge(original);
        if (scope == null) return;
        Object managed = Hibernate.unproxy(event.getResult());
        TrackedEntities tracked = trackedIn(scope);
        boolean updatesRow = tracked.loaded.contains(managed);
        boolean isFromThisAttempt = tracked.loaded.contains(original) || tracked.restorers.containsKey(original);
        if (scope.isRetry() && updatesRow && !isFromThisAttempt) {
            throw scope.reject("a retry saved a " + original.getClass().getName() + " that it had not loaded, "
                    + "and that a previous attempt may have changed; load it in the work, or remove maxAttempts");
        }
        remember(managed, original, event.getEntityName(), event.getSession());
    }

    @Override
    public void onMerge(MergeEvent event, MergeContext context) {
        onMerge(event);
    }

    private void onPostLoad(PostLoadEvent event) {
        Scope scope = Scope.current();
        if (scope != null && scope.isRetry()) trackedIn(scope).loaded.add(event.getEntity());
    }

    /** Returns false, which lets the update proceed. */
    private boolean onPreUpdate(PreUpdateEvent event) {
        Scope scope = Scope.current();
        if (scope != null) {
            trackedIn(scope)
                    .restorers
                    .computeIfAbsent(
                            event.getEntity(), entity -> versionRestorer(event.getPersister(), entity, entity));
        }
        return false;
    }

    /** Arranges that after an abort, the entity gets the id and version that {@code unsaved} has now. */
    private void remember(Object entity, Object unsaved, String entityName, SharedSessionContractImplementor session) {
        Scope scope = Scope.current();
        if (scope == null || entity instanceof HibernateProxy) return;
        trackedIn(scope).restorers.computeIfAbsent(entity, key -> {
            EntityPersister persister = session.getEntityPersister(entityName, entity);
            boolean hasGeneratedId = persister.getIdentifierMapping() instanceof BasicEntityIdentifierMapping
                    && !persister.getGenerator().allowAssignedIdentifiers();
            Object id = hasGeneratedId ? persister.getIdentifier(unsaved, session) : null;
            Runnable restoreVersion = versionRestorer(persister, entity, unsaved);
            return () -> {
                if (hasGeneratedId) persister.setIdentifier(entity, id, session);
                restoreVersion.run();
            };
        });
    }

    private static Runnable versionRestorer(EntityPersister persister, Object entity, Object unsaved) {
        if (!persister.isVersioned()) return () -> {};
        Object version = persister.getVersion(unsaved);
        return () -> persister.getVersionMapping().getVersionAttribute().setValue(entity, version);
    }

    private TrackedEntities trackedIn(Scope scope) {
        return scopes.computeIfAbsent(scope, key -> {
            scope.afterCompletion(outcome -> {
                TrackedEntities tracked = scopes.remove(scope);
                if (outcome == Scope.Outcome.ABORTED) tracked.restorers.values().forEach(Runnable::run);
            });
            return new TrackedEntities();
        });
    }
}
