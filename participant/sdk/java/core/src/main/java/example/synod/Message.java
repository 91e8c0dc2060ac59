package example.synod;

import java.time.Instant;
import java.util.List;
import java.util.Map;

/**
 * What a consumer receives.
 *
 * @param source where it was published
 * @param id unique within the source; use it as the idempotency key of effects outside the database
 * @param topic as published
 * @param key empty if it has none
 * @param body as published
 * @param headers as published
 * @param time null if the source gave none
 * @param attempt counts from 1
 */
public record Message(
        String source,
        String id,
        String topic,
        byte[] key,
        byte[] body,
        Map<String, String> headers,
        Instant time,
        int attempt) {
    /** Handles a message. If it throws, the message is retried, and in the end becomes a dead letter. */
    @FunctionalInterface
    public interface Handler {
        /** Does the work. */
        void handle(Message message) throws Throwable;
    }

    /** Handles several messages in one local transaction; see {@link Synod#consumeBatch}. */
    @FunctionalInterface
    public interface BatchHandler {
        /** Does the work for all of the messages. */
        void handle(List<Message> messages) throws Throwable;
    }
}
