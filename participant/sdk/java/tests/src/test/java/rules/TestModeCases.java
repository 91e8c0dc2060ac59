package rules;

import static org.assertj.core.api.Assertions.assertThat;
import static org.assertj.core.api.Assertions.assertThatThrownBy;
import static org.assertj.core.api.Assertions.catchThrowableOfType;

import example.synod.Event;
import example.synod.InDoubtException;
import example.synod.RetryableException;
import example.synod.Transaction;
import example.synod.testing.SynodTestMode;
import example.synod.testing.TestMode;
import java.io.IOException;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.mock.web.MockHttpServletResponse;
import org.springframework.test.context.transaction.AfterTransaction;
import org.springframework.test.context.transaction.BeforeTransaction;
import org.springframework.test.context.transaction.TestTransaction;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** Runs the cases of both modes in test mode, and adds those of its own features. */
@SynodTestMode
abstract class TestModeCases extends ModeCases {
    TestMode mode;

    @BeforeEach
    void takeMode(TestMode mode) {
        this.mode = mode;
    }

    @BeforeTransaction
    void deleteCommittedRows() {
        reset();
    }

    @AfterTransaction
    void rollbackOfTheTestUndoesEverything() {
        if (!keepsTestTransaction()) return;
        assertThat(log()).isEmpty();
        assertThat(mode.published()).isEmpty();
    }

    @Override
    void runHandlers(Callable<Boolean> condition) throws Exception {
        mode.published().forEach(event -> mode.consume(synod, event));
        mode.finishSteps(synod);
        assertThat(condition.call()).isTrue();
    }

    @Override
    MockHttpServletResponse callRoute(String path) throws Exception {
        return post(path, Map.of());
    }

    @Test
    void requestWithARealTransactionIsRejected() throws Exception {
        MockHttpServletResponse response = post("/200", Map.of(Transaction.CONTEXT_HEADER, "AAAA"));
        assertThat(response.getStatus()).isEqualTo(400);
        assertThat(response.getContentAsString()).contains("carries a real transaction");
        assertThat(log()).isEmpty();
    }

    @Test
    void handlersWaitUntilTheTestAsks() throws Throwable {
        service.global(() -> publish("paid " + payment.run(1)));
        assertThat(mode.published("entries")).containsExactly(new Event("entries", "key", new Entry("paid 10")));
        assertThat(List.of(mode.published("other"), log(), EVENTS)).allMatch(List::isEmpty);

        mode.finishSteps(synod);
        mode.finishSteps(synod);
        assertThat(EVENTS).containsExactly("confirm 1 10");
    }

    @Test
    void consumerRollsBackAndItsErrorReachesTheTest() {
        assertThatThrownBy(() -> mode.consume(synod, new Event("entries", null, new Entry("failing"))))
                .isInstanceOf(IOException.class);
        mode.consume(synod, new Event("entries", null, new Entry("consumed")));
        assertThat(log()).containsExactly("consumed");
        assertThatThrownBy(() -> mode.consume(synod, new Event("other", null, "")))
                .hasMessageContaining("no consumer for the topic 'other'");
    }

    @Test
    void nextCommitCanAbort() throws Throwable {
        mode.abortNextCommit();
        assertThatThrownBy(() -> service.global(() -> {
                    write("aborted");
                    publish("aborted " + payment.run(1));
                }))
                .isInstanceOf(RetryableException.class);
        mode.abortNextCommit();
        service.retrying(() -> write("retried"));
        runHandlers(() -> EVENTS.equals(List.of("cancel 1")));
        assertThat(log()).containsExactly("retried");
    }

    @Test
    void optionalRouteTakesAFaultOnlyWithoutACaller() throws Exception {
        mode.abortNextCommit();
        assertThatThrownBy(() -> postInTransaction("/optional")).hasMessageContaining("made this commit fail");
        mode.abortNextCommit();
        assertThat(callRoute("/optional").getStatus()).isEqualTo(503);
    }

    @Test
    void nextCommitCanEndInDoubt() {
        for (boolean commits : List.of(true, false)) {
            mode.leaveNextCommitInDoubt(commits);
            InDoubtException error = catchThrowableOfType(
                    InDoubtException.class, () -> service.global(() -> write("commits " + commits)));
            assertThat(synod.resolve(error.gtid())).isEqualTo(commits);
        }
        assertThat(log()).containsExactly("commits true");
    }

    @Test
    void springsCallbacksWaitForTheTestsTransactionIfThereIsOne() throws Throwable {
        service.global(() ->
                TransactionSynchronizationManager.registerSynchronization(new TransactionSynchronization() {
                    @Override
                    public void afterCompletion(int status) {
                        EVENTS.add(status == STATUS_COMMITTED ? "committed" : "rolled back");
                    }
                }));
        if (keepsTestTransaction()) {
            assertThat(EVENTS).isEmpty();
            TestTransaction.end();
            assertThat(EVENTS).containsExactly("rolled back");
        } else {
            assertThat(EVENTS).containsExactly("committed");
        }
    }
}
