package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;

/** The habits from Seata that {@code coordinator/docs/start/migrating.md} lists. */
class MigrationTest extends CloudApplication {
    @Autowired
    TransactionTemplate local;

    @Test
    void routesMustBeMarked() {
        assertThatThrownBy(() -> commit(inventory::unmarked)).rootCause().hasMessageContainingAll("[400", "@SynodJoin");
        assertThatThrownBy(() -> inventory.write("alone")).rootCause().hasMessageContaining("[400");
        assertThat(log()).isEmpty();
    }

    @Test
    void requiresNewOfACalleeStaysLocal() {
        var separate = new TransactionTemplate(local.getTransactionManager());
        separate.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
        callee = () -> {
            separate.execute(status -> write("separate"));
            return 200;
        };
        abort(() -> inventory.write("callee"));
        assertThat(log()).containsExactly("separate");
    }

    @Test
    void localCommitInsideAScopeIsUndoneByAnAbort() {
        callee = () -> {
            local.execute(status -> write("local in the callee"));
            return 200;
        };
        abort(() -> {
            local.execute(status -> write("local"));
            inventory.write("callee");
        });
        assertThat(log()).isEmpty();
    }

    @Test
    void secondCallDoesNotSeeTheRowsOfTheFirst() {
        List<List<String>> seen = new CopyOnWriteArrayList<>();
        callee = () -> {
            seen.add(jdbc.queryForList("SELECT name FROM log", String.class));
            return 200;
        };
        commit(inventory::writeBoth);
        assertThat(seen).containsExactly(List.of("first"), List.of("second"));
        assertThat(log()).containsExactly("caller", "first", "second");
    }

    @Test
    void callFromAnotherThreadCarriesNoTransaction() {
        abort(() -> {
            assertThatThrownBy(CompletableFuture.runAsync(() -> inventory.write("callee"))::join)
                    .rootCause()
                    .hasMessageContaining("[400");
            CompletableFuture.runAsync(inventory::unmarked).join();
        });
        assertThat(log()).containsExactly("unmarked");
    }
}
