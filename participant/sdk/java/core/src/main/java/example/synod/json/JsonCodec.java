package example.synod.json;

import example.synod.UsageException;
import java.lang.reflect.Type;

/**
 * Converts the bodies of messages, and the inputs and outputs of steps. It must be thread-safe, and reports a failure
 * with an unchecked exception.
 */
public interface JsonCodec {
    /** Returns the JSON of a value, which may be null. */
    String encode(Object value);

    /** Returns the value of this type that the JSON represents. */
    <T> T decode(String json, Type type);

    /**
     * Returns Jackson 3 with its default settings, or else Jackson 2. Synod brings neither: Spring Boot 3 manages
     * annotations that are too old for Jackson 3, and some libraries change their behavior once they find Jackson 2.
     *
     * @throws UsageException if neither is on the class path
     */
    static JsonCodec standard() {
        if (isPresent("tools.jackson.databind.ObjectMapper")) return new Jackson3Codec();
        if (isPresent("com.fasterxml.jackson.databind.ObjectMapper")) return new Jackson2Codec();
        throw new UsageException("Synod needs Jackson 2 or 3; add jackson-databind to the dependencies");
    }

    private static boolean isPresent(String className) {
        try {
            Class.forName(className, false, JsonCodec.class.getClassLoader());
            return true;
        } catch (ClassNotFoundException absent) {
            return false;
        }
    }
}
