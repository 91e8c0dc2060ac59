package example.synod;

import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * A reply of the agent, which is parsed here, once. {@code participant/sdk/protocol.md} says which reply has which field.
 * A field that is absent is null, unless it has a comment.
 */
final class Reply {
    /** Stands for a reply that has not arrived. */
    static final Reply ABSENT = new Reply(Map.of());

    /** With these, the work has seen only a symptom, and may have taken it for a reason to refuse the request. */
    private static final Set<String> OVERRIDING_REASONS = Set.of("overlap", "deadlock", "sibling");

    /** The statements that begin and end a local transaction. {@code receipt} may be null. */
    record Scripts(
            String database,
            String engine,
            boolean isCompound,
            List<String> begin,
            List<String> end,
            List<String> rollback,
            String receipt) {}

    /** A confirm or a cancel. {@code input} and {@code output} are JSON. */
    record StepJob(Step.Context context, boolean isCancel, String input, String output, Map<String, String> headers) {}

    final ErrorKind error;
    /** 0 without an error. */
    final int status;
    /** Empty without an error. */
    final String message;
    /** Null unless the agent knows the cause better than the application. */
    final String reason;

    final String nonce;
    /** May be empty. */
    final String proof;

    final String gtid;
    /** 0 if the reply opens no scope and has no ticket. */
    final long timeoutMs;

    final Long lockTimeoutMs;
    /** The offered scripts of each database, which are null if the agent cannot offer them yet. */
    final Map<String, Scripts> branches;
    /** May be empty. */
    final List<String> rejected;
    /** May be empty. */
    final List<Message> messages;

    final StepJob step;
    final Scripts scripts;
    /** May be empty. */
    final List<String> end;

    final String call;
    /** May be empty. */
    final Map<String, String> headers;

    final String id;
    final String key;
    final Long token;
    final Long delayMs;
    final Boolean ranStep;
    final boolean isVisible;
    final String ticket;
    final Scope.Outcome outcome;
    final String output;

    /** Takes the decoded JSON, in which each of the {@code messages} has its {@code body}. */
    Reply(Object decoded) {
        JsonValue json = new JsonValue(decoded);
        error = ErrorKind.of(json.get("error").asString());
        status = json.get("status").asInt();
        message = json.get("message").asString();
        reason = json.get("reason").asString(null);
        nonce = json.get("nonce").asString(null);
        proof = json.get("proof").asString();
        gtid = json.get("gtid").asString(null);
        timeoutMs = json.get("timeout_ms").asLong();
        lockTimeoutMs = json.get("lock_timeout_ms").map(JsonValue::asLong);
        branches = json.get("branches").map(Reply::parseOffers);
        rejected = json.get("rejected").asStrings();
        messages =
                json.get("messages").asList().stream().map(Reply::parseMessage).toList();
        step = json.get("step").map(Reply::parseStep);
        scripts = json.has("engine") ? parseScripts(json) : null;
        end = json.get("end").asStrings();
        call = json.get("call").asString(null);
        headers = json.get("headers").asStringMap();
        id = json.get("id").asString(null);
        key = json.get("key").asString(null);
        token = json.get("token").map(JsonValue::asLong);
        delayMs = json.get("delay_ms").map(JsonValue::asLong);
        ranStep = json.get("ran_step").map(JsonValue::asBoolean);
        isVisible = json.get("visible").asBoolean();
        ticket = json.get("ticket").asString(null);
        outcome = parseOutcome(json.get("outcome"));
        output = json.get("output").asString(null);
    }

    /** Returns whether this has messages, a confirm or a cancel for a worker. */
    boolean hasJob() {
        return step != null || !messages.isEmpty();
    }

    /** Returns whether this reply to {@code end} explains a failure better than the work's own exception. */
    boolean knowsCause() {
        return error == ErrorKind.RETRY || reason != null;
    }

    /**
     * Returns whether the error of this reply to {@code end} takes the place of any response.
     * {@code participant/sdk/vectors/endings.json} has the cases, which are the same in every language.
     */
    boolean overridesResponse() {
        return reason != null && OVERRIDING_REASONS.contains(reason);
    }

    private static Map<String, Scripts> parseOffers(JsonValue json) {
        Map<String, Scripts> offers = new HashMap<>();
        for (String name : json.fieldNames()) offers.put(name, json.get(name).map(Reply::parseScripts));
        return offers;
    }

    private static Scripts parseScripts(JsonValue json) {
        return new Scripts(
                json.get("database").asString(),
                json.get("engine").asString(),
                json.get("compound").asBoolean(),
                json.get("begin").asStrings(),
                json.get("end").asStrings(),
                json.get("rollback").asStrings(),
                json.get("receipt").asString(null));
    }

    private static Message parseMessage(JsonValue json) {
        return new Message(
                json.get("source").asString(),
                json.get("id").asString(),
                json.get("topic").asString(),
                json.get("key").asBytes(),
                json.get("body").asBytes(),
                json.get("headers").asStringMap(),
                json.get("time_ms").map(time -> Instant.ofEpochMilli(time.asLong())),
                json.get("attempt").asInt());
    }

    private static StepJob parseStep(JsonValue json) {
        return new StepJob(
                new Step.Context(json.get("id").asString(), json.get("key").asString()),
                json.get("phase").asString().equals("cancel"),
                json.get("input").asString(),
                json.get("output").asString(),
                json.get("headers").asStringMap());
    }

    private static Scope.Outcome parseOutcome(JsonValue json) {
        return switch (json.asString()) {
            case "committed" -> Scope.Outcome.COMMITTED;
            case "aborted" -> Scope.Outcome.ABORTED;
            default -> null;
        };
    }
}
