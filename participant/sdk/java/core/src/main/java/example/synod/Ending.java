package example.synod;

import java.util.Set;

/**
 * The agent's verdict on a scope, from its reply to {@code end}. {@code participant/sdk/vectors/endings.json} has the
 * cases, which are the same in every language.
 */
record Ending(Reply reply) {
    /** With these, the work has seen only a symptom, and may have taken it for a reason to refuse the request. */
    private static final Set<String> OVERRIDING_REASONS = Set.of("overlap", "deadlock", "sibling");

    ErrorKind error() {
        return reply.error;
    }

    boolean knowsCause() {
        return reply.error == ErrorKind.RETRY || reply.reason != null;
    }

    /** Returns whether the agent's error takes the place of any response. */
    boolean overridesResponse() {
        return reply.reason != null && OVERRIDING_REASONS.contains(reply.reason);
    }
}
