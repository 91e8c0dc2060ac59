package example.synod.testing;

import example.synod.Event;
import example.synod.InDoubtException;
import example.synod.Message;
import example.synod.RetryableException;
import example.synod.StandIn;
import example.synod.Synod;
import example.synod.UsageException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;

/**
 * Makes all clients of the process work without an agent. Each scope is then a local transaction, a route that joins
 * runs without a header, and a call needs only a 2xx response. Messages, confirms and cancels wait until the test asks
 * for them. A request that carries a real transaction gets the status 400.
 *
 * <p>Turn it on with {@link SynodTestMode} in a Spring Boot test, with {@link TestModeListener} in all of them, with
 * {@link TestModeExtension} in any other JUnit test, or with {@link #start}.
 */
public final class TestMode implements AutoCloseable {
    private final TestStandIn standIn = new TestStandIn();

    private TestMode() {}

    /**
     * Turns the test mode on, until the result is closed.
     *
     * @throws UsageException if it is on already
     */
    public static TestMode start() {
        TestMode mode = new TestMode();
        mode.standIn.start();
        return mode;
    }

    /** Turns the test mode off. {@link #published} keeps its events. */
    @Override
    public void close() {
        standIn.stop();
    }

    /**
     * Makes this thread's scopes savepoints in the test's transaction, until its connection is closed. The same holds for
     * any other connection that the thread gets from that pool. Spring's {@code @Transactional} tests need no such call.
     *
     * @param connection from a registered pool, borrowed in test mode, and with auto-commit off
     */
    public void redirect(Connection connection) throws SQLException {
        requireOn();
        TrackedConnection tracked = TrackedConnection.find(connection);
        if (tracked == null || connection.getAutoCommit()) {
            throw new UsageException("this connection cannot hold a test's transaction; "
                    + "get it from a registered pool after the test mode has started, and call setAutoCommit(false)");
        }
        Redirects.add(tracked);
    }

    /** Returns the events that were published, also outside scopes, and that no rollback has undone, oldest first. */
    public List<Event> published() {
        return standIn.memory.publications.stream()
                .map(Memory.Publication::event)
                .toList();
    }

    /** Returns those of the {@link #published()} events that have this topic. */
    public List<Event> published(String topic) {
        return published().stream().filter(event -> event.topic().equals(topic)).toList();
    }

    /**
     * Runs a client's consumer once on this thread, with one of the {@link #published()} events or with a new one. Throws
     * the consumer's exception after its rollback, also a checked one. A batch consumer gets a list of one.
     */
    public void consume(Synod synod, Event event) {
        consumeBatch(synod, List.of(event));
    }

    /** Like {@link #consume(Synod, Event)}, for a test that chooses a field such as the message's id or attempt. */
    public void consume(Synod synod, Message message) {
        requireOn();
        standIn.consume(synod, List.of(message));
    }

    /**
     * Like {@link #consume(Synod, Event)}, for a batch consumer and several events of its topic. A batch that fails is not
     * split.
     */
    public void consumeBatch(Synod synod, List<Event> events) {
        requireOn();
        standIn.consume(
                synod,
                events.stream().map(event -> standIn.messageOf(synod, event)).toList());
    }

    /**
     * Runs the confirms and cancels that are due for a client's steps, on this thread. A transaction's cancels run in
     * reverse order. Throws a handler's exception, and that step stays due.
     */
    public void finishSteps(Synod synod) {
        requireOn();
        standIn.finishSteps(synod);
    }

    /** Makes the next initiator that would commit abort with a {@link RetryableException}, as after a conflict. */
    public void abortNextCommit() {
        requireOn();
        standIn.memory.faults.add(new Memory.Fault(false, false));
    }

    /**
     * Makes the next initiator that would commit throw {@link InDoubtException}.
     *
     * @param commits whether the transaction commits, which {@link Synod#resolve} then returns
     */
    public void leaveNextCommitInDoubt(boolean commits) {
        requireOn();
        standIn.memory.faults.add(new Memory.Fault(true, commits));
    }

    /** Forgets what earlier tests have left, and takes this thread for that of the test. */
    void beginTest() {
        standIn.beginTest();
    }

    private void requireOn() {
        if (StandIn.current() != standIn) throw new UsageException("this test mode is closed; start another");
    }
}
