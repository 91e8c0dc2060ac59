package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;

import example.synod.RetryableException;
import java.io.IOException;
import java.util.Collections;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class CallPostgresTest extends CallRules {
    static final String URL = Databases.postgres("calls");

    @RegisterExtension
    static TestAgent agent = new TestAgent(URL);

    CallPostgresTest() throws IOException {
        super(agent, URL);
    }

    @Test
    void callFailsAtTheLimitOfWaitingHooks() {
        CompletableFuture<Void> mayFinish = new CompletableFuture<>();
        Runnable blocking = call(() -> txn().afterCommit(mayFinish::join));
        try {
            Runnable[] calls = Collections.nCopies(8, blocking).toArray(Runnable[]::new);
            for (int count = 0; count < 256; count += calls.length) commit(calls);
            assertThatThrownBy(() -> commit(call(write("surplus"), hook("surplus"))))
                    .isInstanceOf(RetryableException.class)
                    .hasMessageContaining("256 calls are waiting");
        } finally {
            mayFinish.complete(null);
        }
        synod.close();
        commit(call(write("row"), hook("later")));
        synod.close();
        assertThat(hooks).containsExactly("later [row]");
    }
}
