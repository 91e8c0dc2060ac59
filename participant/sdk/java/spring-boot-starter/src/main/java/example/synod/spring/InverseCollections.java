package example.synod.spring;

import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.HashSet;
import java.util.IdentityHashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.Predicate;
import org.hibernate.Hibernate;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.CascadeStyle;
import org.hibernate.engine.spi.CascadingActions;
import org.hibernate.persister.entity.EntityPersister;

/**
 * Finds the unsaved changes to one scope's {@code mappedBy} collections.
 *
 * <p>The child's row stores such an association, so a flush acts on the collection in only two ways: a cascade inserts a
 * new child, and orphan removal deletes a removed one. Neither is lost if the work has saved or deleted the child itself.
 */
final class InverseCollections {
    private final Set<Object> storedEntities = Collections.newSetFromMap(new IdentityHashMap<>());
    /** The rows that were deleted, or moved to another parent. */
    private final Set<Row> releasedRows = new HashSet<>();

    private record Row(String rootEntityName, Object id) {
        static Row of(EntityPersister persister, Object entity) {
            return new Row(
                    persister.getRootEntityName(),
                    persister.getIdentifierMapping().getIdentifier(entity));
        }
    }

    /** Notes an entity that was loaded, inserted or merged. */
    void onStored(Object entity) {
        storedEntities.add(entity);
    }

    /** Notes a row that was deleted, or has a new value in one of its associations. */
    void onReleased(EntityPersister persister, Object id) {
        releasedRows.add(new Row(persister.getRootEntityName(), id));
    }

    /** Returns a test of whether the property's later value differs from {@code old} only by changes that are stored. */
    Predicate<Object> comparisonWith(Object old, CascadeStyle cascade, EntityPersister children) {
        boolean insertsChildren =
                cascade.doCascade(CascadingActions.PERSIST) || cascade.doCascade(CascadingActions.MERGE);
        boolean deletesOrphans = cascade.hasOrphanDelete();
        if (!insertsChildren && !deletesOrphans) return value -> true;

        boolean wasLoaded = Hibernate.isInitialized(old);
        List<Object> known = childrenOf(old);
        return value -> {
            // A collection that was replaced before it was loaded has lost children that are not known here.
            if (deletesOrphans && value != old && !Hibernate.isInitialized(old)) return false;
            List<Object> before = new ArrayList<>(known);
            if (!wasLoaded) before.addAll(childrenOf(((PersistentCollection<?>) old).getStoredSnapshot()));
            List<Object> after = childrenOf(value);
            if (insertsChildren && hasNewChild(before, after, children)) return false;
            return !(deletesOrphans && hasOrphan(before, after, children));
        };
    }

    private boolean hasNewChild(List<Object> before, List<Object> after, EntityPersister children) {
        Set<Object> accepted = Collections.newSetFromMap(new IdentityHashMap<>());
        accepted.addAll(before);
        return after.stream().anyMatch(child -> !accepted.contains(child) && !isStored(child, children));
    }

    private boolean isStored(Object child, EntityPersister persister) {
        if (!Hibernate.isInitialized(child) || storedEntities.contains(Hibernate.unproxy(child))) return true;
        var identifier = persister.getIdentifierMapping();
        // This is null for an assigned id, which does not show whether a row exists.
        Boolean isUnsaved = identifier.getUnsavedStrategy().isUnsaved(identifier.getIdentifier(child));
        return Boolean.FALSE.equals(isUnsaved);
    }

    /** Compares rows, because a child may have been replaced with its merged copy. */
    private boolean hasOrphan(List<Object> before, List<Object> after, EntityPersister children) {
        Set<Row> removed = new HashSet<>();
        before.forEach(child -> removed.add(Row.of(children, child)));
        after.forEach(child -> removed.remove(Row.of(children, child)));
        return removed.stream().anyMatch(row -> row.id != null && !releasedRows.contains(row));
    }

    /** Does not load a lazy collection. Hibernate queues the additions to it. */
    private static List<Object> childrenOf(Object collection) {
        List<Object> children = new ArrayList<>();
        if (collection instanceof PersistentCollection<?> lazy && !lazy.wasInitialized()) {
            Iterator<?> additions = lazy.queuedAdditionIterator();
            additions.forEachRemaining(children::add);
        } else if (collection instanceof Map<?, ?> map) {
            children.addAll(map.values());
        } else if (collection instanceof Collection<?> elements) {
            children.addAll(elements);
        }
        children.removeIf(Objects::isNull);
        return children;
    }
}
