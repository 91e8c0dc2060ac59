package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import org.hibernate.FlushMode;
import org.hibernate.Session;
import org.hibernate.engine.spi.SessionImplementor;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.TransactionTemplate;
import rules.SpringRules.Account;

/** Each scope is a savepoint in the test's transaction, and shares its persistence context. */
class TestModeJpaTest extends TestModePostgresTest {
    @Override
    boolean keepsTestTransaction() {
        return true;
    }

    @BeforeEach
    void setPublisher() {
        SpringRules.publisher = context;
    }

    int balanceOf(Account account) {
        return jdbc.queryForObject("SELECT balance FROM account WHERE id = ?", Integer.class, account.id);
    }

    @Test
    void entitiesOfTheTestStayManagedAndItsPendingChangesSurviveAnAbort() throws Throwable {
        Account account = new Account();
        entities.persist(account);
        service.global(() -> account.balance = 1);
        assertThat(entities.find(Account.class, account.id)).isSameAs(account);
        entities.flush();
        assertThat(balanceOf(account)).isEqualTo(1);

        account.balance = 2;
        abort(() -> {
            account.balance = 3;
            entities.flush();
        });
        assertThat(entities.find(Account.class, account.id).balance).isEqualTo(2);

        TestTransaction.end();
        assertThat(entities.find(Account.class, account.id)).isNull();
    }

    /** Six tests of spring-petclinic-rest delete an entity, and pass only if nothing flushes afterwards. */
    @Test
    void commitLeavesTheFlushToTheTest() throws Throwable {
        Account account = new Account();
        entities.persist(account);
        int initial = account.balance;
        service.global(() -> account.balance = initial + 1);
        assertThat(balanceOf(account)).isEqualTo(initial);

        // The next scope's abort must not discard that change, and must discard its own.
        mode.abortNextCommit();
        assertThatThrownBy(() -> service.global(() -> account.balance = initial + 2));
        assertThat(entities.find(Account.class, account.id).balance).isEqualTo(initial + 1);
        assertThat(entities.unwrap(Session.class).getHibernateFlushMode()).isEqualTo(FlushMode.AUTO);
    }

    @Test
    void scopeRunsAfterHibernateHasMarkedTheTestsTransactionForRollback() throws Throwable {
        write("before");
        assertThatThrownBy(() -> entities.persist("no entity"));
        assertThat(entities.unwrap(SessionImplementor.class).getTransaction().getRollbackOnly())
                .isTrue();
        service.global(() -> write("scope"));
        assertThat(log()).containsExactly("before", "scope");
    }

    @Test
    void requiresNewStillCommitsAlone(@Autowired PlatformTransactionManager manager) {
        var separate = new TransactionTemplate(manager);
        separate.setPropagationBehavior(TransactionDefinition.PROPAGATION_REQUIRES_NEW);
        abort(() -> {
            write("aborted");
            separate.executeWithoutResult(status -> write("separate"));
        });
        assertThat(log()).containsExactly("separate");
        separate.executeWithoutResult(status -> jdbc.execute("DELETE FROM log"));
    }

    @Test
    void testCanCommitItsTransactionAndStartAnother() throws Throwable {
        service.global(() -> write("committed"));
        TestTransaction.flagForCommit();
        TestTransaction.end();
        TestTransaction.start();
        service.global(() -> write("rolled back"));
        TestTransaction.end();
        assertThat(log()).containsExactly("committed");
        reset();
    }
}
