package example.synod;

import example.synod.LocalConnection.OpenTransaction;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.Stream;

/** The scopes of one thread. Other threads never inherit them. */
final class ThreadState {
    private static final ThreadLocal<ThreadState> STATE = ThreadLocal.withInitial(ThreadState::new);

    /** The scope in which the thread is working, or null. */
    Scope current;
    /** The scopes that wait for the thread's present work, innermost first. */
    final Deque<Scope> suspended = new ArrayDeque<>();

    /** The scope that has submitted the thread's present task, or null. The task is no part of it. */
    Scope submitter;
    /** The connections on which the thread's present work has begun a local transaction. */
    Set<LocalConnection> localTransactions = new HashSet<>();
    /** See {@link Scope#setInLocalCallbacks}. */
    boolean isInLocalCallbacks;

    /** The local transactions in which the thread's present task was submitted. */
    private List<OpenTransaction> inherited = List.of();

    private Map<RegisteredPool, Scope> pins = Map.of();
    /** The framework's check reads the current scope itself. */
    private boolean isDetectingSuspension;

    static ThreadState get() {
        return STATE.get();
    }

    /** Lets the innermost scope's framework suspend or resume it; see {@link TransactionFramework#detectSuspension}. */
    void detectSuspension() {
        Scope innermost = current != null ? current : suspended.peek();
        if (innermost == null || isDetectingSuspension) return;
        isDetectingSuspension = true;
        try {
            innermost.synod.framework.detectSuspension();
        } finally {
            isDetectingSuspension = false;
        }
    }

    /** Returns the scope to which a new connection of this pool belongs, or null. */
    Scope scopeOf(RegisteredPool pool) {
        detectSuspension();
        return current != null ? current : pins.get(pool);
    }

    /** Returns the suspended scopes that hold a connection of this pool. */
    Stream<Scope> suspendedHolders(RegisteredPool pool) {
        return suspended.stream().filter(scope -> scope.holdsConnection(pool));
    }

    /** Leaves the current scope, the submitter and the local transactions, until the result is run. */
    Runnable suspend() {
        Scope scope = current;
        Set<LocalConnection> enclosing = localTransactions;
        Runnable restoreSubmitter = replaceSubmitter(null, List.of());
        localTransactions = new HashSet<>();
        if (scope != null) suspended.push(scope);
        current = null;
        return () -> {
            if (scope != null) current = suspended.pop();
            localTransactions = enclosing;
            restoreSubmitter.run();
        };
    }

    /** Sets the submitter and its local transactions until the result is run. */
    Runnable replaceSubmitter(Scope replacement, List<OpenTransaction> transactions) {
        Scope previous = submitter;
        List<OpenTransaction> previousTransactions = inherited;
        submitter = replacement;
        inherited = transactions;
        return () -> {
            submitter = previous;
            inherited = previousTransactions;
        };
    }

    /** Throws, and fails the submitter, if the thread runs a task that a scope has submitted. */
    void checkNoSubmitter(RegisteredPool pool) {
        if (submitter == null) return;
        throw submitter.reject(
                "a transaction or handler submitted a task that uses " + pool + " on another thread, "
                        + "where it would commit on its own; run the work on the transaction's thread or in an after-commit "
                        + "hook, or use Synod.outside in the task to let it commit alone"
                        + "; see https://synod.example/blob/main/coordinator/docs/develop/java/mistakes.md#working-on-another-thread");
    }

    /** Returns the open local transactions around the thread's present work that are explicit, or have written. */
    List<OpenTransaction> enclosingTransactions() {
        if (inherited.isEmpty() && localTransactions.isEmpty()) return List.of();
        List<OpenTransaction> enclosing = new ArrayList<>(inherited);
        enclosing.removeIf(transaction -> !transaction.isOpen());
        localTransactions.removeIf(connection -> !connection.hasTransactionOf(Thread.currentThread()));
        StandIn standIn = StandIn.current();
        for (LocalConnection connection : localTransactions) {
            // The framework turns autocommit on only after the callbacks, so their statements seem to begin a
            // transaction.
            if (isInLocalCallbacks && connection.hasEndedTransaction()) continue;
            boolean belongsToTest = standIn != null && standIn.isRedirected(connection.pool);
            if (!belongsToTest && connection.isSignificant()) enclosing.add(connection.currentTransaction());
        }
        return enclosing;
    }

    /** Throws if the thread's present work is inside a local transaction, whose rollback could not undo a scope. */
    void checkNoLocalTransaction() {
        List<OpenTransaction> enclosing = enclosingTransactions();
        if (enclosing.isEmpty()) return;
        throw new UsageException("a global transaction cannot begin inside a local one, which this thread or the "
                + "submitter of its task has on " + enclosing.get(0).connection().pool + "; commit that first, or move "
                + "its work into the global transaction, or use Synod.outside if the two are independent"
                + "; see https://synod.example/blob/main/coordinator/docs/develop/java/jdbc.md#nesting");
    }

    Runnable pin(RegisteredPool pool) {
        Map<RegisteredPool, Scope> extended = new HashMap<>(pins);
        extended.put(pool, current);
        return replacePins(extended);
    }

    Runnable unpinAll() {
        return replacePins(Map.of());
    }

    private Runnable replacePins(Map<RegisteredPool, Scope> replacement) {
        Map<RegisteredPool, Scope> previous = pins;
        pins = replacement;
        return () -> pins = previous;
    }
}
