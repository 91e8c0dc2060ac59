package example.synod.spring;

import example.synod.Scope;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Predicate;
import org.hibernate.Hibernate;
import org.hibernate.bytecode.enhance.spi.LazyPropertyInitializer;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.Status;
import org.hibernate.event.service.spi.EventListenerRegistry;
import org.hibernate.event.spi.EventType;
import org.hibernate.event.spi.FlushEvent;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.type.CollectionType;
import org.hibernate.type.Type;

/**
 * Fails a scope that has changed an entity, and has not written that change. Without {@code @Transactional} around the
 * whole work, nothing flushes the entity, and the rest of the transaction would commit without it.
 */
final class UnsavedChanges {
    /**
     * For each of the thread's scopes, the state in which each entity was last read or written. A suspended scope's entity
     * can be saved by work that commits alone.
     */
    private static final ThreadLocal<Map<Scope, Map<Object, Snapshot>>> SNAPSHOTS =
            ThreadLocal.withInitial(HashMap::new);

    /** {@code isUnchanged} takes the property's current value. */
    private record Property(int index, Predicate<Object> isUnchanged) {}

    private record Snapshot(EntityPersister persister, List<Property> properties) {}

    private UnsavedChanges() {}

    static void install(EventListenerRegistry registry) {
        registry.getEventListenerGroup(EventType.POST_LOAD)
                .appendListener(event -> remember(event.getEntity(), event.getPersister()));
        registry.getEventListenerGroup(EventType.PRE_INSERT).appendListener(event -> {
            remember(event.getEntity(), event.getPersister());
            return false;
        });
        registry.getEventListenerGroup(EventType.PRE_UPDATE).appendListener(event -> {
            remember(event.getEntity(), event.getPersister());
            return false;
        });
        registry.getEventListenerGroup(EventType.FLUSH).appendListener(UnsavedChanges::onFlush);
        registry.getEventListenerGroup(EventType.EVICT).appendListener(event -> forget(event.getObject()));
        registry.getEventListenerGroup(EventType.PRE_DELETE).appendListener(event -> {
            forgetRow(event.getPersister(), event.getId());
            return false;
        });
    }

    /** Follows the entities that open-in-view has loaded before the thread's scope. */
    static void rememberLoaded() {
        for (SessionImplementor session : HibernateSupport.idleSessions()) {
            if (!EntityTracker.isInstalled(session.getFactory())) continue;
            for (var loaded : session.getPersistenceContextInternal().reentrantSafeEntityEntries()) {
                boolean isWritable = loaded.getValue().getStatus() == Status.MANAGED;
                if (isWritable) remember(loaded.getKey(), loaded.getValue().getPersister());
            }
        }
    }

    /** Accepts an entity's current state, which Hibernate has copied to a managed entity. */
    static void onMerge(Object original) {
        for (var snapshots : allSnapshots()) {
            snapshots.computeIfPresent(original, (entity, old) -> snapshotOf(entity, old.persister));
        }
    }

    static void check(Scope scope) {
        // The commit of the scope's own local transaction flushes everything that is meant to be written.
        if (LocalTransactions.hasOutermost()) return;
        SNAPSHOTS.get().getOrDefault(scope, Map.of()).forEach((entity, snapshot) -> {
            Object[] values = snapshot.persister.getValues(entity);
            for (Property property : snapshot.properties) {
                if (property.isUnchanged.test(values[property.index])) continue;
                throw scope.reject(
                        "the work changed " + snapshot.persister.getEntityName() + "."
                                + snapshot.persister.getPropertyNames()[property.index]
                                + ", but nothing has written that change; add @Transactional to the method, or save the entity, "
                                + "or call EntityManager.detach if the change is not meant to be stored"
                                + "; see https://synod.example/blob/main/coordinator/docs/develop/java/jpa.md#keep-transactional");
            }
        });
    }

    private static void remember(Object entity, EntityPersister persister) {
        Scope scope = Scope.current();
        if (scope == null || entity == null || !persister.isMutable() || LocalTransactions.hasOutermost()) return;
        SNAPSHOTS
                .get()
                .computeIfAbsent(scope, key -> {
                    scope.afterCompletion(outcome -> SNAPSHOTS.get().remove(scope));
                    return new IdentityHashMap<>();
                })
                .put(entity, snapshotOf(entity, persister));
    }

    /** A flush also changes versions, generated values and collections. */
    private static void onFlush(FlushEvent event) {
        var context = event.getSession().getPersistenceContextInternal();
        for (var snapshots : allSnapshots()) {
            snapshots.replaceAll((entity, old) -> context.isEntryFor(entity) ? snapshotOf(entity, old.persister) : old);
        }
    }

    private static void forget(Object entity) {
        if (!Hibernate.isInitialized(entity)) return;
        for (var snapshots : allSnapshots()) snapshots.remove(Hibernate.unproxy(entity));
    }

    /** Spring Data deletes a managed copy of the entity that it is given. */
    private static void forgetRow(EntityPersister persister, Object id) {
        for (var snapshots : allSnapshots()) {
            snapshots
                    .entrySet()
                    .removeIf(entry -> entry.getValue().persister == persister
                            && id.equals(persister.getIdentifierMapping().getIdentifier(entry.getKey())));
        }
    }

    private static Collection<Map<Object, Snapshot>> allSnapshots() {
        return SNAPSHOTS.get().values();
    }

    private static Snapshot snapshotOf(Object entity, EntityPersister persister) {
        Object[] values = persister.getValues(entity);
        int versionIndex = persister.isVersioned()
                ? persister.getVersionMapping().getVersionAttribute().getStateArrayPosition()
                : -1;
        List<Property> properties = new ArrayList<>();
        for (int index = 0; index < values.length; index++) {
            boolean isVersion = index == versionIndex;
            boolean isLoaded = values[index] != LazyPropertyInitializer.UNFETCHED_PROPERTY;
            Type type = persister.getPropertyTypes()[index];
            boolean isStored = type.isCollectionType() || persister.getPropertyUpdateability()[index];
            if (isVersion || !isLoaded || !isStored) continue;
            properties.add(new Property(index, comparisonWith(values[index], type, persister.getFactory())));
        }
        return new Snapshot(persister, properties);
    }

    private static Predicate<Object> comparisonWith(Object old, Type type, SessionFactoryImplementor factory) {
        if (type instanceof CollectionType collection) {
            // The other side of the association stores an inverse collection. A dirty one has just been merged.
            boolean isInverse = factory.getMappingMetamodel()
                    .getCollectionDescriptor(collection.getRole())
                    .isInverse();
            boolean isComparable = !isInverse && old instanceof PersistentCollection<?> && !isDirty(old);
            return value -> !isComparable || (value == old && !isDirty(value));
        }
        if (type.isEntityType()) return value -> value == old;
        Object copy = type.deepCopy(old, factory);
        // A converted type may lack `equals`.
        boolean isComparable = type.isEqual(copy, old);
        return value -> !isComparable || type.isEqual(copy, value);
    }

    private static boolean isDirty(Object collection) {
        return collection instanceof PersistentCollection<?> persistent && persistent.isDirty();
    }
}
