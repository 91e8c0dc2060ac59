package example.synod;

import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Map;
import java.util.stream.Stream;

/** The scopes of one thread. Other threads never inherit them. */
final class ThreadState {
    private static final ThreadLocal<ThreadState> STATE = ThreadLocal.withInitial(ThreadState::new);

    /** The scope in which the thread is working, or null. */
    Scope current;
    /** The scopes that wait for the thread's present work, innermost first. */
    final Deque<Scope> suspended = new ArrayDeque<>();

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

    /** Leaves the current scope until the result is run. */
    Runnable suspend() {
        if (current == null) return () -> {};
        suspended.push(current);
        current = null;
        return () -> current = suspended.pop();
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
