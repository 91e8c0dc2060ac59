package plain;

import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.Id;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.data.jpa.repository.JpaRepository;
import org.springframework.transaction.annotation.Transactional;

/** A service that knows nothing of Synod. A test applies the patch in the Java guide to it. */
@SpringBootApplication
public class Inventory {
    private final Reservations reservations;

    Inventory(Reservations reservations) {
        this.reservations = reservations;
    }

    @Transactional
    public void reserve(String item) {
        reservations.save(new Reservation()).item = item;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Inventory.class, arguments);
    }
}

@Entity
class Reservation {
    @Id
    @GeneratedValue
    Long id;

    String item;
}

interface Reservations extends JpaRepository<Reservation, Long> {}
