package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import entities.Basket;
import entities.Baskets;
import example.synod.Synod;
import example.synod.UsageException;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.util.function.Consumer;
import javax.sql.DataSource;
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
            return PersistenceManagedTypes.of(Basket.class.getName());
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
