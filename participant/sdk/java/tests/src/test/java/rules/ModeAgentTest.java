package rules;

import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.awaitility.Awaitility.await;

import example.synod.Event;
import java.time.Duration;
import java.util.concurrent.Callable;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.function.Executable;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.mock.web.MockHttpServletResponse;
import org.springframework.test.annotation.DirtiesContext;

/** The cases of both modes, with a real agent. */
@Import(ModeAgentTest.Pool.class)
@DirtiesContext
class ModeAgentTest extends ModeCases {
    static final String URL = Databases.postgres("modes");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    static class Pool {
        @Bean
        DataSource dataSource() {
            return Databases.pool("postgresql", URL, 4);
        }
    }

    @Override
    void runHandlers(Callable<Boolean> condition) {
        await().atMost(Duration.ofSeconds(60)).until(condition);
    }

    @Override
    MockHttpServletResponse callRoute(String path) throws Exception {
        return postInTransaction(path);
    }

    @Test
    void publishingWithoutAConsumerNamesTheTopic() {
        Executable publishing = () -> outbox.publish(new Event("unread", "key", "body"));
        String reason = "no consumer subscribes to the topic `unread`";
        assertThatThrownBy(() -> service.local(publishing)).hasMessageContaining(reason);
        assertThatThrownBy(() -> service.global(publishing)).hasMessageContaining(reason);
    }
}
