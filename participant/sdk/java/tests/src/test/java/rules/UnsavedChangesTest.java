package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import entities.Basket;
import entities.Baskets;
import entities.Line;
import entities.Note;
import example.synod.Synod;
import example.synod.UsageException;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.hibernate.Hibernate;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.autoconfigure.EnableAutoConfiguration;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.context.annotation.Bean;
import org.springframework.data.jpa.repository.config.EnableJpaRepositories;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.test.annotation.DirtiesContext;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;

/** Without {@code @Transactional}, a changed entity is written or fails the scope. */
@SpringBootTest(
        classes = UnsavedChangesTest.Application.class,
        webEnvironment = SpringBootTest.WebEnvironment.NONE,
        properties = {"logging.level.root=warn", "libraries=jpa", "spring.jpa.hibernate.ddl-auto=update"})
@DirtiesContext
class UnsavedChangesTest {
    static final String URL = Databases.postgres("unsaved");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @Autowired
    Synod synod;

    @Autowired
    Baskets baskets;

    @Autowired
    EntityManager entities;

    @Autowired
    TransactionTemplate local;

    @EnableAutoConfiguration
    @EnableJpaRepositories(basePackageClasses = Baskets.class)
    static class Application {
        @Bean
        DataSource dataSource() {
            return Databases.pool(URL);
        }

        @Bean
        PersistenceManagedTypes managedTypes() {
            return PersistenceManagedTypes.of(Basket.class.getName(), Line.class.getName(), Note.class.getName());
        }
    }

    @BeforeEach
    void reset() {
        baskets.deleteAll();
        baskets.save(new Basket());
    }

    @Test
    void changeThatIsNotSavedFailsTheScope() {
        assertRejected("Basket.status", basket -> basket.status = "paid");
        assertRejected("Basket.items", basket -> basket.items.add("bolt"));
        assertRejected("Basket.status", basket -> baskets.save(basket).status = "paid");
        assertRejected("Basket.status", basket -> {
            Basket added = new Basket();
            added.id = 1;
            baskets.save(added).status = "paid";
        });
        assertThat(baskets.count()).isOne();
    }

    @Test
    void changeThatIsSavedCommits() {
        commit(basket -> {
            basket.status = "paid";
            basket.items.add("bolt");
            baskets.save(basket);
        });
        commit(stale -> local.executeWithoutResult(status -> load().items.add("nut")));
        assertThat(load().status).isEqualTo("paid");
        assertThat(load().items).containsOnly("bolt", "nut");
    }

    @Test
    void entityThatIsDetachedOrDeletedMayChange() {
        commit(basket -> {
            entities.detach(basket);
            basket.status = "hidden";
        });
        assertThat(load().status).isNull();
        commit(basket -> {
            basket.status = "deleted";
            baskets.deleteById(basket.id);
        });
        assertThat(baskets.count()).isZero();
    }

    @Test
    void changeToAnEntityOfOpenInViewFailsTheScope() {
        inView(basket -> assertRejected("Basket.status", same -> basket.status = "paid"));
        inView(basket -> assertRejected("Basket.items", same -> basket.items.add("bolt")));
    }

    @Test
    void entityOfOpenInViewMayBeSavedInAnyWay() {
        var alone = new TransactionTemplate(local.getTransactionManager());
        alone.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
        inView(basket -> {
            basket.status = "changed earlier";
            commit(same -> {});
            commit(same -> local.executeWithoutResult(status -> basket.items.add("bolt")));
            commit(same -> alone.executeWithoutResult(status -> basket.status = "seen"));
            commit(same -> {
                basket.status = "paid";
                baskets.save(basket);
            });
        });
        assertThat(load().status).isEqualTo("paid");
    }

    @Test
    void changeToAnInverseCollectionFailsTheScope() {
        saveChildren();
        assertRejected("Basket.lines", basket -> basket.lines.add(lineOf(basket)));
        assertRejected("Basket.lines", basket -> basket.lines.clear());
        assertRejected("Basket.lines", basket -> basket.lines = new HashSet<>());
        assertRejected("Basket.lines", basket -> baskets.save(basket).lines.clear());
        assertRejected("Basket.lines", basket -> {
            Line line = basket.lines.iterator().next();
            line.quantity++;
            merge(line);
            basket.lines.remove(line);
        });
    }

    @Test
    void changeToALazyInverseCollectionFailsTheScope() {
        saveChildren();
        inView(basket -> assertRejected("Basket.notes", same -> basket.notes.add(noteOf(basket, "urgent"))));
        inView(basket -> assertRejected("Basket.notes", same -> basket.notes.clear()));
        inView(basket ->
                assertRejected("Basket.notes", same -> basket.notes.remove(entities.find(Note.class, "gift"))));
        inView(basket -> assertRejected("Basket.notes", same -> basket.notes = new ArrayList<>()));
    }

    @Test
    void inverseCollectionMayBeLoadedOrSaved() {
        saveChildren();
        commit(basket -> assertThat(basket.lines).hasSize(1));
        inView(basket -> commit(same -> assertThat(basket.notes).hasSize(1)));
        inView(basket -> commit(same -> basket.shownLines.clear()));
        inView(basket -> commit(same -> local.executeWithoutResult(status -> {
            basket.notes.add(noteOf(basket, "urgent"));
            basket.lines.add(lineOf(basket));
        })));
        assertThat(load().lines).hasSize(2);
        commit(basket -> {
            basket.lines.clear();
            basket.lines.add(lineOf(basket));
            baskets.save(basket);
        });
        assertThat(load().lines).hasSize(1);
    }

    @Test
    void inverseCollectionMayFollowAChildThatIsSaved() {
        commit(basket -> {
            Line persisted = lineOf(basket);
            local.executeWithoutResult(status -> entities.persist(persisted));
            basket.lines.add(persisted);

            Line merged = lineOf(basket);
            basket.lines.add(merged);
            merge(merged);

            basket.lines.add(synod.outside(() -> merge(lineOf(basket))));
        });
        commit(stale -> {
            Basket basket = local.execute(status -> {
                Basket managed = load();
                Hibernate.initialize(managed.notes);
                return managed;
            });
            Note note = noteOf(basket, "gift");
            merge(note);
            basket.notes.add(note);
            basket.notes.add(synod.outside(() -> merge(noteOf(basket, "urgent"))));
        });
        assertThat(load().lines).hasSize(3);
    }

    @Test
    void inverseCollectionMayFollowAChildThatIsMovedOrDeleted() {
        saveChildren();
        commit(basket -> {
            local.executeWithoutResult(status -> load().lines.clear());
            basket.lines.clear();
        });
        assertThat(load().lines).isEmpty();

        merge(lineOf(load()));
        commit(basket -> {
            Basket other = new Basket();
            other.id = 1;
            baskets.save(other);
            Line line = basket.lines.iterator().next();
            basket.lines.remove(line);
            other.lines.add(line);
            line.basket = other;
            merge(line);
        });
        assertThat(baskets.findById(1).orElseThrow().lines).hasSize(1);
    }

    private void saveChildren() {
        merge(lineOf(load()));
        merge(noteOf(load(), "gift"));
    }

    private <T> T merge(T entity) {
        return local.execute(status -> entities.merge(entity));
    }

    private static Line lineOf(Basket basket) {
        Line line = new Line();
        line.basket = basket;
        return line;
    }

    private static Note noteOf(Basket basket, String text) {
        Note note = new Note();
        note.basket = basket;
        note.text = text;
        return note;
    }

    /** Does what open-in-view does for a request, and loads the basket. */
    private void inView(Consumer<Basket> request) {
        EntityManagerFactory factory = entities.getEntityManagerFactory();
        try (EntityManager session = factory.createEntityManager()) {
            TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(session));
            request.accept(load());
        } finally {
            TransactionSynchronizationManager.unbindResource(factory);
        }
    }

    private Basket load() {
        return baskets.findById(0).orElseThrow();
    }

    private void commit(Consumer<Basket> change) {
        synod.transaction(() -> {
            change.accept(load());
            return null;
        });
    }

    private void assertRejected(String property, Consumer<Basket> change) {
        assertThatThrownBy(() -> commit(change))
                .isInstanceOf(UsageException.class)
                .hasMessageContainingAll(property, "@Transactional");
    }
}
