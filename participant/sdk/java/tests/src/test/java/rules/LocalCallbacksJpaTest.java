package rules;

import entities.Basket;
import entities.Baskets;
import entities.Line;
import entities.Note;
import java.util.List;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.data.jpa.repository.config.EnableJpaRepositories;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.test.context.TestPropertySource;

@Import(LocalCallbacksJpaTest.Entities.class)
@TestPropertySource(properties = {"libraries=jpa", "spring.jpa.hibernate.ddl-auto=update"})
class LocalCallbacksJpaTest extends LocalCallbacksRules {
    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    @Autowired
    Baskets baskets;

    @EnableJpaRepositories(basePackageClasses = Baskets.class)
    static class Entities {
        @Bean
        PersistenceManagedTypes managedTypes() {
            return PersistenceManagedTypes.of(Basket.class.getName(), Line.class.getName(), Note.class.getName());
        }
    }

    @BeforeEach
    void reset() {
        baskets.deleteAll();
    }

    @Override
    void insert(int number) {
        Basket basket = new Basket();
        basket.id = number;
        baskets.saveAndFlush(basket);
    }

    @Override
    List<Integer> rows() {
        return baskets.findAll().stream().map(basket -> basket.id).sorted().toList();
    }
}
