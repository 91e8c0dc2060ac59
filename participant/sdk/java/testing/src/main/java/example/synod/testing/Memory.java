package example.synod.testing;

import example.synod.Event;
import example.synod.Message;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicLong;

/** The state that the scopes of one test share, in place of the coordinator and of Synod's tables. */
final class Memory {
    record Publication(Event event, Message message) {}

    /** A confirm or cancel. {@code job} is the field {@code step} of a reply to {@code next}. */
    record DueStep(String name, String database, Map<String, Object> job) {}

    /** A barrier's latest phase, with the input and the output of its first. */
    record BarrierRecord(String phase, String input, String output) {}

    /** What a test has ordered for a commit. */
    record Fault(boolean isInDoubt, boolean commits) {}

    final List<Publication> publications = new CopyOnWriteArrayList<>();
    final List<DueStep> dueSteps = new CopyOnWriteArrayList<>();
    final Map<String, BarrierRecord> barriers = new ConcurrentHashMap<>();
    final Queue<Fault> faults = new ConcurrentLinkedQueue<>();
    /** The calls of open scopes that have no response yet. */
    final Set<String> runningCalls = ConcurrentHashMap.newKeySet();

    final Set<String> committedGtids = ConcurrentHashMap.newKeySet();
    /** The transactions whose next {@code resolve} fails, so that the application sees them in doubt. */
    final Set<String> withheldGtids = ConcurrentHashMap.newKeySet();

    final AtomicLong fencingToken = new AtomicLong();
}
