package example.synod;

import java.time.Instant;
import java.util.Map;

/**
 * A message to publish.
 *
 * @param topic what consumers subscribe to
 * @param key messages with the same topic and key are delivered in the order of their commits; may be null
 * @param body a {@code byte[]} or a string is sent as it is, anything else as JSON
 * @param headers passed to the consumer
 * @param deliverAt delays the message; may be null
 */
public record Event(String topic, String key, Object body, Map<String, String> headers, Instant deliverAt) {
    /** Creates one without headers or a delay. */
    public Event(String topic, String key, Object body) {
        this(topic, key, body, Map.of(), null);
    }
}
