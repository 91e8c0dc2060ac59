package rules;

import static org.assertj.core.api.Assertions.assertThat;

import example.synod.StandIn;
import example.synod.junit.SynodExtension;
import example.synod.testing.SynodTestMode;
import example.synod.testing.TestModeListener;
import java.util.ArrayList;
import java.util.List;
import java.util.stream.Stream;
import org.junit.jupiter.api.Nested;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInstance;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.test.context.BootstrapUtils;
import org.springframework.test.context.ContextConfiguration;
import org.springframework.test.context.TestContextManager;
import org.springframework.test.context.TestExecutionListeners;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.transaction.annotation.Transactional;

/** The listener that turns the test mode on for a whole module. Here an annotation registers it. */
class TestModeListenerTest {
    @ContextConfiguration(classes = Object.class)
    @TestExecutionListeners(TestModeListener.class)
    static class Plain {}

    @SynodTestMode
    static class Annotated extends Plain {}

    static class WithAgent extends Plain {
        static SynodExtension agent;
    }

    static class InheritsAgent extends WithAgent {}

    @Test
    void skipsClassesThatChooseTheirLevel() throws Exception {
        List<Class<?>> inTestMode = new ArrayList<>();
        for (Class<?> type : List.of(Plain.class, Annotated.class, WithAgent.class, InheritsAgent.class)) {
            var manager = new TestContextManager(type);
            manager.beforeTestClass();
            if (StandIn.current() != null) inTestMode.add(type);
            manager.afterTestClass();
        }
        assertThat(inTestMode).containsExactly(Plain.class);
    }

    /** A context that starts in test mode has no workers, and any other has no adapter for the test's transaction. */
    @Test
    void classWithAnAgentGetsItsOwnContext() {
        assertThat(Stream.of(Plain.class, WithAgent.class, InheritsAgent.class)
                        .map(type -> BootstrapUtils.resolveTestContextBootstrapper(type)
                                .buildMergedContextConfiguration())
                        .distinct())
                .hasSize(2);
    }

    @Nested
    @SpringBootTest(classes = ModeCases.Application.class, properties = "spring.datasource.url=jdbc:h2:mem:listener")
    @TestExecutionListeners(
            listeners = TestModeListener.class,
            mergeMode = TestExecutionListeners.MergeMode.MERGE_WITH_DEFAULTS)
    @TestInstance(TestInstance.Lifecycle.PER_CLASS)
    @Transactional
    class ExistingTest {
        @Test
        void scopeIsASavepoint(@Autowired ModeCases.Service service, @Autowired JdbcTemplate jdbc) throws Throwable {
            service.global(() -> jdbc.update("INSERT INTO log VALUES ('scope')"));
            assertThat(jdbc.queryForList("SELECT name FROM log", String.class)).containsExactly("scope");
            TestTransaction.end();
            assertThat(jdbc.queryForList("SELECT name FROM log")).isEmpty();
        }

        @Nested
        class NestedTest {
            @Test
            void sharesTheMode(@Autowired ModeCases.Service service, @Autowired JdbcTemplate jdbc) throws Throwable {
                scopeIsASavepoint(service, jdbc);
            }
        }
    }
}
