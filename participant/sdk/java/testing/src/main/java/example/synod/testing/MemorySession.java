package example.synod.testing;

import example.synod.RegisteredPool;
import example.synod.StandIn;
import example.synod.Transaction;
import example.synod.testing.Memory.BarrierRecord;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Deque;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.TimeUnit;
import javax.sql.DataSource;

/** Serves the requests of one scope from memory. {@code participant/sdk/protocol.md} specifies them. */
final class MemorySession implements StandIn.Session {
    // These are the defaults and limits of the real agent.
    private static final long DEFAULT_DEADLINE_MS = 30_000;
    private static final long DEFAULT_HANDLER_TIMEOUT_MS = 20_000;
    private static final long LOCK_TIMEOUT_MS = 5_000;
    private static final long MAX_ATTEMPTS_AFTER_STEP = 3;
    /** A serialization failure, a deadlock and a lock timeout in PostgreSQL, and the last two in MySQL. */
    private static final Set<String> CONFLICT_CODES = Set.of("40001", "40P01", "55P03", "1213", "1205");

    /** With this, a route in the same process keeps its caller from committing, even if it responds with 2xx. */
    private static final String ABORT_VOTE = "cmVmdXNl";

    /** A request, or an object in one. */
    private record Fields(Map<?, ?> values) {
        String text(String name) {
            return (String) values.get(name);
        }

        long number(String name, long ifAbsent) {
            return values.get(name) instanceof Number number ? number.longValue() : ifAbsent;
        }

        boolean is(String name, Object value) {
            return value.equals(values.get(name));
        }

        /** Returns null if the field is absent. */
        Fields object(String name) {
            return values.get(name) instanceof Map<?, ?> object ? new Fields(object) : null;
        }
    }

    private final Memory memory;
    /** The latest is first, since savepoints end in that order. */
    private final Deque<LocalBranch> branches = new ArrayDeque<>();
    /** For each call and try, why it prevents the commit. */
    private final Map<String, Map<String, Object>> failures = new LinkedHashMap<>();

    private final Map<String, String> callTargets = new HashMap<>();
    /** The request {@code try} of each step, by the step's id. */
    private final Map<String, Fields> tries = new LinkedHashMap<>();

    private final Map<String, String> tryOutputs = new HashMap<>();
    private final Map<String, Long> fencingTokens = new HashMap<>();

    private Fields opening;
    /** Null in a handler. */
    private String gtid;
    /** A value of {@link System#nanoTime}. A handler has none. */
    private long deadlineNs;

    private boolean isCallee;
    /** A failed call has no votes, which would show whether its callee has run a step. */
    private boolean mayHaveRunStep;

    private String barrierOutput = "null";

    MemorySession(Memory memory) {
        this.memory = memory;
    }

    @Override
    public synchronized Map<String, Object> exchange(Map<String, Object> fields) {
        Fields request = new Fields(fields);
        return switch (request.text("op")) {
            case "begin" -> onBegin(request);
            case "join" -> onJoin(request);
            case "subscribe" -> onSubscribe(request);
            case "barrier" -> onBarrier(request);
            case "branch" -> onBranch(request);
            case "pool_wait" -> Map.of("delay_ms", LOCK_TIMEOUT_MS);
            case "call" -> onCall(request);
            case "result" -> onResult(request);
            case "discard" -> onDiscard(request);
            case "try" -> onTry(request);
            case "tried" -> onTried(request);
            case "lock" -> onLock(request);
            case "output" -> onOutput(request);
            case "end" -> onEnd(request.object("error"), request.object("undone"));
            case "resolve" -> onResolve(request.text("gtid"));
            case "retry" -> onRetry(request);
            case "independent", "hook_failed" -> Map.of();
            // The workers and hooks of a client that uses a real agent repeat their requests.
            default -> failure("the process is in Synod's test mode", 500);
        };
    }

    @Override
    public Connection borrow(RegisteredPool pool, DataSource original) throws SQLException {
        // This may wait for the pool, while another thread reports a call.
        LocalBranch branch = new LocalBranch(Redirects.getConnection(pool, original), Redirects.covers(pool));
        synchronized (this) {
            branches.push(branch);
        }
        return branch.proxy;
    }

    @Override
    public synchronized void close() {
        memory.runningCalls.removeAll(callTargets.keySet());
        completeBranches(false);
    }

    /** Returns the reply to {@code next}, without its job. */
    private Map<String, Object> onSubscribe(Fields request) {
        if (!request.is("transactional", true)) return openHandler(request);
        long deadlineMs = request.number("timeout_ms", DEFAULT_HANDLER_TIMEOUT_MS);
        return onBegin(new Fields(Map.of("op", "begin", "deadline_ms", deadlineMs)));
    }

    private Map<String, Object> onBegin(Fields request) {
        opening = request;
        gtid = UUID.randomUUID().toString();
        // A call carries no header here, so a route that begins during a call is taken for its callee.
        isCallee = request.is("op", "join") || (isRoute() && !memory.runningCalls.isEmpty());
        long deadlineMs = request.number("deadline_ms", DEFAULT_DEADLINE_MS);
        long timeoutMs = Math.min(deadlineMs, request.number("timeout_ms", Long.MAX_VALUE));
        deadlineNs = System.nanoTime() + TimeUnit.MILLISECONDS.toNanos(timeoutMs);
        return Map.of("gtid", gtid, "timeout_ms", timeoutMs, "lock_timeout_ms", LOCK_TIMEOUT_MS);
    }

    private Map<String, Object> onJoin(Fields request) {
        if (request.object("headers").text(Transaction.CONTEXT_HEADER) == null) return onBegin(request);
        return failure(
                "the request carries a real transaction, but this process is in Synod's test mode and cannot vote",
                400);
    }

    private Map<String, Object> openHandler(Fields request) {
        opening = request;
        long timeoutMs = request.number("timeout_ms", DEFAULT_HANDLER_TIMEOUT_MS);
        return Map.of("timeout_ms", timeoutMs, "lock_timeout_ms", LOCK_TIMEOUT_MS);
    }

    private Map<String, Object> onBarrier(Fields request) {
        String phase = request.text("phase");
        BarrierRecord record = memory.barriers.get(request.text("id"));
        if (record == null && phase.equals("cancel")) {
            memory.barriers.put(request.text("id"), new BarrierRecord(phase, request.text("input"), "null"));
            return Map.of("output", "null");
        }
        String reason = barrierRejection(record, phase, request.text("input"));
        if (reason != null) {
            Map<String, Object> rejection = failure("the barrier rejected the " + phase + ": " + reason, 409);
            rejection.put("reason", reason);
            return rejection;
        }
        if (record != null && phase.equals("try")) return Map.of("output", record.output());
        if (record != null && phase.equals(record.phase())) return Map.of("output", "null");
        return openHandler(request);
    }

    /** Returns the reason for which a phase is illegal, or null. */
    private static String barrierRejection(BarrierRecord record, String phase, String input) {
        if (record == null) return phase.equals("confirm") ? "not_tried" : null;
        if (record.phase().equals("cancel") && !phase.equals("cancel")) return "cancelled";
        if (record.phase().equals("confirm") && phase.equals("cancel")) return "confirmed";
        return phase.equals("try") && !record.input().equals(input) ? "mismatch" : null;
    }

    private Map<String, Object> onBranch(Fields request) {
        if (gtid == null && !Objects.equals(request.text("database"), opening.text("database"))) {
            return failure("a handler can use only its own database, and not '" + request.text("database") + "'", 500);
        }
        return Map.of("engine", "local");
    }

    private Map<String, Object> onCall(Fields request) {
        String call = UUID.randomUUID().toString();
        callTargets.put(call, request.text("target"));
        memory.runningCalls.add(call);
        failures.put(call, failure("the call " + request.text("target") + " has not finished", 409));
        return Map.of("call", call);
    }

    private Map<String, Object> onResult(Fields request) {
        String call = request.text("call");
        long status = request.number("status", 0);
        boolean isRefusal = request.is("votes", ABORT_VOTE);
        failures.remove(call);
        memory.runningCalls.remove(call);
        if (status / 100 == 2 && !isRefusal) return Map.of();

        Fields error = request.object("error");
        if (error == null) {
            String message = status / 100 == 2 ? "its route voted to abort" : "status " + status;
            error = new Fields(Map.of("message", message, "retryable", status == 502 || status == 503));
        }
        mayHaveRunStep |= !error.is("unsent", true);
        failures.put(call, failureFor(error, "the call " + callTargets.get(call) + " failed", 409));
        return Map.of();
    }

    private Map<String, Object> onDiscard(Fields request) {
        failures.remove(request.text("call"));
        return Map.of();
    }

    private Map<String, Object> onTry(Fields request) {
        String id = UUID.randomUUID().toString();
        if (isReadOnly()) {
            failures.put(id, failure("a read-only route cannot run a step", 500));
            return failures.get(id);
        }
        tries.put(id, request);
        mayHaveRunStep = true;
        failures.put(id, failure("the try of " + request.text("step") + " has not finished", 409));
        return Map.of("id", id, "key", id + "-try");
    }

    private Map<String, Object> onTried(Fields request) {
        String id = request.text("id");
        tryOutputs.put(id, request.text("output"));
        failures.remove(id);
        Fields error = request.object("error");
        if (error != null)
            failures.put(id, failureFor(error, "the try of " + tries.get(id).text("step") + " failed", 409));
        return Map.of();
    }

    private Map<String, Object> onLock(Fields request) {
        if (!mayCommit()) {
            return failure("only the initiator of a transaction that may write can take a lock", 500);
        }
        long token = fencingTokens.computeIfAbsent(request.text("name"), name -> memory.fencingToken.incrementAndGet());
        return Map.of("token", token);
    }

    private Map<String, Object> onOutput(Fields request) {
        barrierOutput = request.text("output");
        return Map.of();
    }

    private Map<String, Object> onEnd(Fields error, Fields undone) {
        Map<String, Object> failure = failures.values().stream().findFirst().orElse(null);
        // The lost connection of a statement that has outlasted the deadline is no reason to retry.
        boolean hasExpired = gtid != null && System.nanoTime() - deadlineNs > 0;
        if (failure == null && error != null && hasExpired) failure = failure("the deadline has expired", 504);
        else if (error != null) failure = judge(error, failure);
        // Only a real agent knows whether a call has written.
        boolean isPartlyUndone =
                undone != null && (undone.values.containsKey("steps") || undone.values.containsKey("databases"));
        if (failure == null && isPartlyUndone) {
            String message = "a savepoint was rolled back, but its step or its write to another database would commit; "
                    + "move that out of the savepoint, or let the error abort the transaction";
            failure = failure(message, 500);
        }
        boolean commits = failure == null;

        memory.runningCalls.removeAll(callTargets.keySet());
        Memory.Fault fault = commits && mayCommit() ? memory.faults.poll() : null;
        if (fault != null) {
            commits = fault.commits();
            failure = failure("the test has made this commit fail", 503);
            failure.put("error", fault.isInDoubt() ? "in_doubt" : "retry");
            if (fault.isInDoubt()) memory.withheldGtids.add(gtid);
        }
        SQLException completionError = completeBranches(commits && !isReadOnly());
        if (commits && completionError != null) {
            commits = false;
            failure = failure("cannot end the local transaction: " + completionError.getMessage(), 500);
        }
        if (commits) applyCommit();
        else applyAbort();

        Map<String, Object> reply = new HashMap<>();
        reply.putAll(failure == null ? Map.of("visible", true, "output", barrierOutput) : failure);
        reply.put("ran_step", mayHaveRunStep);
        if (mayHaveRunStep) reply.replace("status", 503, 500);
        if (isRoute() && !commits) reply.put("headers", Map.of(Transaction.VOTES_HEADER, ABORT_VOTE));
        return reply;
    }

    /** Returns the first error, after which the remaining branches roll back, or null. */
    private SQLException completeBranches(boolean commits) {
        SQLException first = null;
        while (!branches.isEmpty()) {
            try {
                branches.pop().complete(commits && first == null);
            } catch (SQLException error) {
                if (first == null) first = error;
            }
        }
        return first;
    }

    private void applyCommit() {
        tries.keySet().forEach(id -> addDueStep(id, "confirm"));
        if (gtid != null) memory.committedGtids.add(gtid);
        if (!opening.is("op", "barrier")) return;
        memory.barriers.merge(
                opening.text("id"),
                new BarrierRecord(opening.text("phase"), opening.text("input"), barrierOutput),
                (first, latest) -> new BarrierRecord(latest.phase(), first.input(), first.output()));
    }

    private void applyAbort() {
        List<String> ids = new ArrayList<>(tries.keySet());
        Collections.reverse(ids);
        ids.forEach(id -> addDueStep(id, "cancel"));
    }

    private void addDueStep(String id, String phase) {
        Fields tried = tries.get(id);
        Map<String, Object> job = new HashMap<>(Map.of("id", id, "key", id + "-" + phase, "phase", phase));
        job.put("input", tried.text("input"));
        job.put("output", tryOutputs.get(id));
        memory.dueSteps.add(new Memory.DueStep(tried.text("step"), tried.text("database"), job));
    }

    private Map<String, Object> onResolve(String resolved) {
        if (memory.withheldGtids.remove(resolved)) return failure("the test has withheld the outcome", 500);
        return Map.of("outcome", memory.committedGtids.contains(resolved) ? "committed" : "aborted");
    }

    private static Map<String, Object> onRetry(Fields request) {
        long limit = request.number("max_attempts", 1);
        if (request.is("ran_step", true)) limit = Math.min(limit, MAX_ATTEMPTS_AFTER_STEP);
        return request.number("attempts", 0) < limit ? Map.of("delay_ms", 0) : Map.of();
    }

    /** Returns whether a real agent would commit a transaction for this scope. */
    private boolean mayCommit() {
        return gtid != null && !isCallee && !isReadOnly();
    }

    private boolean isRoute() {
        return opening.is("op", "join") || opening.text("mode") != null;
    }

    private boolean isReadOnly() {
        return opening.is("mode", "read_only");
    }

    private static Map<String, Object> failure(String message, int status) {
        return new HashMap<>(Map.of("error", "failed", "message", message, "status", status));
    }

    /** Returns the reply to an {@code end} with an error. {@code failedPart} may be null. */
    private static Map<String, Object> judge(Fields error, Map<String, Object> failedPart) {
        if (error.is("misuse", true) || error.is("permanent", true) || error.is("in_doubt", true)) {
            return failure("the work failed: " + error.text("message"), 500);
        }
        if (failedPart != null && failedPart.get("error").equals("retry")) return failedPart;
        Map<String, Object> failure = failureFor(error, "the work failed", 500);
        if (error.is("overloaded", true)) failure.put("reason", "overload");
        return failure;
    }

    /** Classifies an error that the SDK has reported. */
    private static Map<String, Object> failureFor(Fields error, String context, int status) {
        Map<String, Object> failure = failure(context + ": " + error.text("message"), status);
        boolean isConflict = CONFLICT_CODES.contains(Objects.toString(error.text("code")));
        if (isConflict || error.is("retryable", true)) failure.putAll(Map.of("error", "retry", "status", 503));
        return failure;
    }
}
