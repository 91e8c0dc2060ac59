package example.synod;

import java.util.Map;

/** Reads Synod's variables. */
final class Variables {
    private static final String BYTE_ORDER_MARK = "\ufeff";

    private Variables() {}

    /**
     * Returns a variable's value, which is empty if it is unset. An env file's byte order mark ends up in the name of
     * its first variable.
     */
    static String get(Map<String, String> environment, String name) {
        String value = environment.getOrDefault(name, "");
        return clean(value.isEmpty() ? environment.getOrDefault(BYTE_ORDER_MARK + name, "") : value);
    }

    /** Removes what a file can leave in a value: byte order marks, line endings, and surrounding whitespace. */
    static String clean(String value) {
        return value.replaceAll("[" + BYTE_ORDER_MARK + "\r\n]", "").strip();
    }
}
