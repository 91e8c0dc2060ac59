package example.synod.spring;

import example.synod.Scope;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Predicate;
import java.util.stream.IntStream;
import org.hibernate.Hibernate;
import org.hibernate.bytecode.enhance.spi.LazyPropertyInitializer;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.Status;
import org.hibernate.event.service.spi.EventListenerRegistry;
import org.hibernate.event.spi.EventType;
import org.hibernate.event.spi.FlushEvent;
import org.hibernate.event.spi.PreUpdateEvent;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.type.CollectionType;
import org.hibernate.type.Type;

/**
 * Fails a scope that has changed an entity, and has not written that change. Without {@code @Transactional} around the
 * whole work, nothing flushes the entity, and the rest of the transaction would commit without it.
 */
final class UnsavedChanges {
    /** Has all of the thread's scopes, because a suspended scope's entity can be saved by work that commits alone. */
    private static final ThreadLocal<Map<Scope, UnsavedChanges>> SCOPES = ThreadLocal.withInitial(HashMap::new);

    /** The state in which each entity was last read or written. */
    private final Map<Object, Snapshot> snapshots = new IdentityHashMap<>();

    private final InverseCollections inverseCollections = new InverseCollections();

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
            if (changesAssociation(event)) release(event.getPersister(), event.getId());
            return false;
        });
        registry.getEventListenerGroup(EventType.FLUSH).appendListener(UnsavedChanges::onFlush);
        registry.getEventListenerGroup(EventType.EVICT).appendListener(event -> forget(event.getObject()));
        registry.getEventListenerGroup(EventType.PRE_DELETE).appendListener(event -> {
            forgetRow(event.getPersister(), event.getId());
            release(event.getPersister(), event.getId());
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
        for (UnsavedChanges changes : ofAllScopes()) {
            changes.inverseCollections.onStored(original);
            changes.snapshots.computeIfPresent(original, (entity, old) -> changes.snapshotOf(entity, old.persister));
        }
    }

    static void check(Scope scope) {
        // The commit of the scope's own local transaction flushes everything that is meant to be written.
        if (LocalTransactions.hasOutermost()) return;
        UnsavedChanges changes = SCOPES.get().get(scope);
        if (changes == null) return;
        changes.snapshots.forEach((entity, snapshot) -> {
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
        if (entity == null) return;
        if (scope != null && persister.isMutable() && !LocalTransactions.hasOutermost()) {
            UnsavedChanges changes = SCOPES.get().computeIfAbsent(scope, key -> {
                scope.afterCompletion(outcome -> SCOPES.get().remove(scope));
                return new UnsavedChanges();
            });
            changes.snapshots.put(entity, changes.snapshotOf(entity, persister));
        }
        for (UnsavedChanges changes : ofAllScopes()) changes.inverseCollections.onStored(entity);
    }

    private static boolean changesAssociation(PreUpdateEvent event) {
        if (ofAllScopes().isEmpty()) return false;
        Object[] oldState = event.getOldState();
        if (oldState == null) return true;
        Type[] types = event.getPersister().getPropertyTypes();
        return IntStream.range(0, types.length)
                .anyMatch(index -> types[index].isEntityType() && oldState[index] != event.getState()[index]);
    }

    private static void release(EntityPersister persister, Object id) {
        for (UnsavedChanges changes : ofAllScopes()) changes.inverseCollections.onReleased(persister, id);
    }

    /** A flush also changes versions, generated values and collections. */
    private static void onFlush(FlushEvent event) {
        var context = event.getSession().getPersistenceContextInternal();
        for (UnsavedChanges changes : ofAllScopes()) {
            changes.snapshots.replaceAll(
                    (entity, old) -> context.isEntryFor(entity) ? changes.snapshotOf(entity, old.persister) : old);
        }
    }

    private static void forget(Object entity) {
        if (!Hibernate.isInitialized(entity)) return;
        for (UnsavedChanges changes : ofAllScopes()) changes.snapshots.remove(Hibernate.unproxy(entity));
    }

    /** Spring Data deletes a managed copy of the entity that it is given. */
    private static void forgetRow(EntityPersister persister, Object id) {
        for (UnsavedChanges changes : ofAllScopes()) {
            changes.snapshots
                    .entrySet()
                    .removeIf(entry -> entry.getValue().persister == persister
                            && id.equals(persister.getIdentifierMapping().getIdentifier(entry.getKey())));
        }
    }

    private static Collection<UnsavedChanges> ofAllScopes() {
        return SCOPES.get().values();
    }

    private Snapshot snapshotOf(Object entity, EntityPersister persister) {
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
            properties.add(new Property(index, comparisonWith(values[index], persister, index)));
        }
        return new Snapshot(persister, properties);
    }

    private Predicate<Object> comparisonWith(Object old, EntityPersister persister, int index) {
        Type type = persister.getPropertyTypes()[index];
        SessionFactoryImplementor factory = persister.getFactory();
        if (type instanceof CollectionType collection) {
            var metamodel = factory.getMappingMetamodel();
            var mapping = metamodel.getCollectionDescriptor(collection.getRole());
            if (mapping.isInverse()) {
                EntityPersister children = metamodel.getEntityDescriptor(collection.getAssociatedEntityName(factory));
                return inverseCollections.comparisonWith(old, persister.getPropertyCascadeStyles()[index], children);
            }
            // A dirty collection has just been merged.
            boolean isComparable = old instanceof PersistentCollection<?> && !isDirty(old);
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
