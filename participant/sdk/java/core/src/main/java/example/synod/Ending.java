package example.synod;

import java.util.Set;

/**
 * The agent's verdict on a scope, from its reply to {@code end}. {@code participant/sdk/vectors/endings.json} has the
 * cases, which are the same in every language.
 *
 * @param reason null unless the agent knows the cause better than the application
 */
record Ending(Reply reply, ErrorKind error, String reason) {
    /** Stands for a reply that has not arrived. */
    static final Ending ABSENT = of(Reply.ABSENT);

    /** With these, the work has seen only a symptom, and may have taken it for a reason to refuse the request. */
    private static final Set<String> OVERRIDING_REASONS = Set.of("overlap", "deadlock", "sibling");

    static Ending of(Reply reply) {
        return new Ending(reply, ErrorKind.of(reply), reply.get("reason").asString(null));
    }

    boolean knowsCause() {
        return error == ErrorKind.RETRY || reason != null;
    }

    /** Returns whether the agent's error takes the place of any response. */
    boolean overridesResponse() {
        return reason != null && OVERRIDING_REASONS.contains(reason);
    }
}
