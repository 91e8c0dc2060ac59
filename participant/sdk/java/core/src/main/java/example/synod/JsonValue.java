package example.synod;

import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.function.Function;

/**
 * A line of the protocol, or a part of one.
 *
 * @param value the decoded JSON, which is null for an absent field too
 */
record JsonValue(Object value) {
    private static final JsonValue ABSENT = new JsonValue(null);

    JsonValue get(String field) {
        return value instanceof Map<?, ?> fields ? new JsonValue(fields.get(field)) : ABSENT;
    }

    /** Adds a field that has arrived outside the JSON. */
    @SuppressWarnings("unchecked")
    void put(String field, Object fieldValue) {
        ((Map<String, Object>) value).put(field, fieldValue);
    }

    boolean has(String field) {
        return get(field).isPresent();
    }

    boolean isPresent() {
        return value != null;
    }

    /** Returns null if the value is absent. */
    <T> T map(Function<JsonValue, T> parser) {
        return isPresent() ? parser.apply(this) : null;
    }

    List<String> fieldNames() {
        if (!(value instanceof Map<?, ?> fields)) return List.of();
        return fields.keySet().stream().map(String.class::cast).toList();
    }

    List<JsonValue> asList() {
        if (!(value instanceof List<?> elements)) return List.of();
        return elements.stream().map(JsonValue::new).toList();
    }

    List<String> asStrings() {
        if (!(value instanceof List<?> elements)) return List.of();
        return elements.stream().map(String.class::cast).toList();
    }

    Map<String, String> asStringMap() {
        Map<String, String> strings = new HashMap<>();
        for (String name : fieldNames()) strings.put(name, get(name).asString());
        return strings;
    }

    /** Returns the empty string if the value is absent. */
    String asString() {
        return asString("");
    }

    String asString(String ifAbsent) {
        return Objects.toString(value, ifAbsent);
    }

    /** Returns 0 if the value is absent. It also accepts a decimal string, which is how tokens are sent. */
    long asLong() {
        return Long.parseLong(asString("0"));
    }

    int asInt() {
        return Math.toIntExact(asLong());
    }

    boolean asBoolean() {
        return Boolean.TRUE.equals(value);
    }

    /** Accepts base64, and the raw bytes of a message's body. */
    byte[] asBytes() {
        return value instanceof byte[] bytes ? bytes : Base64.getDecoder().decode(asString());
    }
}
