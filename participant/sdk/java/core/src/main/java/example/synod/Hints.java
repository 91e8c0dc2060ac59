package example.synod;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Reports the topics of published messages to an agent, so that its relay need not wait for the next poll. A hint is
 * only an optimization. One thread sends all of the process's, and drops those that fail.
 */
final class Hints {
    /** After a reply, topics are collected for this long, which limits the rate of requests. */
    private static final long COLLECTION_DELAY_MS = 5;

    private static final long PAUSE_AFTER_FAILURE_MS = 1_000;
    private static final int MAX_TOPICS_PER_REQUEST = 256;

    /** Sending blocks, so it cannot use the thread of the timers. */
    private static final ScheduledThreadPoolExecutor SENDER = Timers.newDaemonExecutor("synod-hints");

    /** {@code database} is null if it is unknown. */
    private record Hint(String database, String topic) {}

    private final Agent agent;
    private final Set<Hint> pending = ConcurrentHashMap.newKeySet();
    /** Set from the start of a request until the end of the delay that follows it. */
    private final AtomicBoolean isBusy = new AtomicBoolean();

    /** Takes a pool of its own, so that a lost hint closes no connection of a scope. */
    Hints(Agent agent) {
        this.agent = agent;
    }

    /** Queues a hint, without blocking. */
    void add(String database, String topic) {
        pending.add(new Hint(database, topic));
        sendUnlessBusy();
    }

    void close() {
        pending.clear();
        agent.close();
    }

    private void sendUnlessBusy() {
        if (!pending.isEmpty() && isBusy.compareAndSet(false, true)) SENDER.execute(this::send);
    }

    private void send() {
        try {
            takePending().forEach(this::request);
            SENDER.schedule(this::resume, COLLECTION_DELAY_MS, TimeUnit.MILLISECONDS);
        } catch (RuntimeException dropped) {
            SENDER.schedule(this::resumeAfterFailure, PAUSE_AFTER_FAILURE_MS, TimeUnit.MILLISECONDS);
        }
    }

    /** Returns the topics of each database. */
    private Map<String, List<String>> takePending() {
        Map<String, List<String>> topics = new HashMap<>();
        for (Iterator<Hint> hints = pending.iterator(); hints.hasNext(); hints.remove()) {
            Hint hint = hints.next();
            topics.computeIfAbsent(hint.database, none -> new ArrayList<>()).add(hint.topic);
        }
        return topics;
    }

    private void request(String database, List<String> topics) {
        for (int start = 0; start < topics.size(); start += MAX_TOPICS_PER_REQUEST) {
            List<String> part = topics.subList(start, Math.min(start + MAX_TOPICS_PER_REQUEST, topics.size()));
            agent.request(new Request("published").with("topics", part).with("database", database), Channel.TIMEOUT_MS);
        }
    }

    private void resumeAfterFailure() {
        pending.clear();
        resume();
    }

    private void resume() {
        isBusy.set(false);
        sendUnlessBusy();
    }
}
