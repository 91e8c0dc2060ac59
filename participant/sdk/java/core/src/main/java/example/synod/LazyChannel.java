package example.synod;

import java.lang.System.Logger.Level;
import java.util.Map;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;

/**
 * Serves a read-only route that is called without a transaction, which has nothing to coordinate until it makes a call.
 * "Read-only routes without a caller" in {@code participant/sdk/protocol.md} specifies it.
 *
 * <p>It replies to the scope's requests itself, and opens the scope at the agent only when one needs that. The agent
 * never learns of the scope's branches. The scope sends one request at a time.
 */
final class LazyChannel extends Channel {
    /** The agent's default. */
    private static final long DEADLINE_MS = 30_000;
    /** How soon a waiter for a pool tries again to reach the agent. */
    private static final long REPORT_DELAY_MS = 250;

    private static final Set<String> LOCK_TIMEOUT_CODES = Set.of("55P03", "1205");

    private final Agent agent;
    private final Request begin;
    private final String gtid = newGtid();
    private final long deadlineNs = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(DEADLINE_MS);
    private final long lockTimeoutMs;
    private int branchCount;
    /** Set while the agent has the scope. */
    private volatile Channel opened;

    private LazyChannel(Agent agent, Request begin) {
        this.agent = agent;
        this.begin = begin.with("gtid", gtid);
        this.lockTimeoutMs = agent.lockTimeoutMs;
    }

    /** Returns a channel and a reply in place of those for {@code begin}. */
    static Agent.Opening open(Agent agent, Request begin) {
        LazyChannel channel = new LazyChannel(agent, begin);
        var reply = Map.of("gtid", channel.gtid, "timeout_ms", DEADLINE_MS, "lock_timeout_ms", channel.lockTimeoutMs);
        return new Agent.Opening(channel, new Reply(reply));
    }

    @Override
    Reply exchange(Request request, long waitMs) {
        JsonValue fields = new JsonValue(request.fields);
        String op = fields.get("op").asString();
        if (op.equals("branch")) return replyToBranch(fields);
        if (op.equals("end") && hasExpired()) {
            // The agent has none of the branches, so it would let the scope end after its deadline.
            close();
            opened = null;
        }
        if (opened == null) {
            Reply ownReply = replyOrOpen(op, fields);
            if (opened == null) return ownReply;
        }
        request.fields.remove("branches");
        request.fields.remove("undone");
        Reply reply = opened.exchange(request, waitMs);
        if (op.equals("end")) {
            agent.release(opened);
            opened = null;
        }
        return reply;
    }

    @Override
    void close() {
        Channel channel = opened;
        if (channel != null) channel.close();
    }

    private Reply replyToBranch(JsonValue fields) {
        String database = fields.get("database").asString();
        var scripts = new ReadOnlyScripts(database, gtid, ++branchCount, remainingMs(), lockTimeoutMs);
        return scripts.forEngine(fields.get("engine").asString());
    }

    /** Opens the scope at the agent if that should get the request. Otherwise returns the reply. */
    private Reply replyOrOpen(String op, JsonValue fields) {
        if (op.equals("independent") && !begin.fields.containsKey("key")) {
            begin.with("key", fields.get("key").asString());
            return new Reply(Map.of());
        }
        if (op.equals("pool_wait")) {
            // Without an agent, the lock timeout ends a deadlock.
            tryToOpen();
            return new Reply(Map.of("delay_ms", REPORT_DELAY_MS));
        }
        if (op.equals("end")) {
            JsonValue error = fields.get("error");
            // Only the agent can tell whether any other error of a database is temporary.
            if (error.has("code") && !isLockTimeout(error) && !hasExpired()) tryToOpen();
            return new Reply(replyToEnd(error));
        }
        openAtAgent(Agent.UNREACHABLE_LIMIT_MS);
        return Reply.ABSENT;
    }

    private Map<String, Object> replyToEnd(JsonValue error) {
        boolean precedesWork = error.has("enlist_timeout_ms");
        if (hasExpired() && !precedesWork) {
            String message = "the deadline expired before the work finished";
            return Map.of("error", "failed", "status", 504, "reason", "deadline", "message", message);
        }
        if (!error.isPresent()) return Map.of("visible", true);
        String message = error.get("message").asString();
        if (error.get("overloaded").asBoolean()) {
            return Map.of("error", "retry", "status", 503, "reason", RetryableException.OVERLOAD, "message", message);
        }
        boolean isOutage = precedesWork && (hasExpired() || error.has("code"));
        if (error.get("retryable").asBoolean() || isLockTimeout(error) || isOutage) {
            return Map.of("error", "retry", "status", 503, "message", message);
        }
        return Map.of("error", "failed", "status", 500, "message", message);
    }

    private static boolean isLockTimeout(JsonValue error) {
        return error.has("code")
                && LOCK_TIMEOUT_CODES.contains(error.get("code").asString());
    }

    private void tryToOpen() {
        try {
            openAtAgent(0);
        } catch (SynodException error) {
            Synod.LOG.log(Level.DEBUG, "a read-only route continues without the agent", error);
        }
    }

    /** Sends {@code begin}, and repeats it for up to {@code patienceMs} while no agent can serve it. */
    private void openAtAgent(long patienceMs) {
        Supplier<Request> request = () -> begin.with("deadline_ms", remainingMs());
        opened = agent.openWithBackoff(request, patienceMs).channel();
    }

    private boolean hasExpired() {
        return System.nanoTime() - deadlineNs >= 0;
    }

    /** Rounds up, so that a server's timeout follows the deadline. */
    private long remainingMs() {
        return Math.max(TimeUnit.NANOSECONDS.toMillis(deadlineNs - System.nanoTime()), 0) + 1;
    }

    /** Returns a UUIDv7: 48 bits of Unix time in milliseconds, the version, and the rest of a random UUID. */
    private static String newGtid() {
        UUID random = UUID.randomUUID();
        long high = System.currentTimeMillis() << 16 | 0x7000 | random.getMostSignificantBits() & 0xfff;
        return new UUID(high, random.getLeastSignificantBits()).toString();
    }
}
