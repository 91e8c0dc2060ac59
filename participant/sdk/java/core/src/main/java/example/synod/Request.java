package example.synod;

import java.util.HashMap;
import java.util.Map;

/** A request to the agent. */
final class Request {
    final Map<String, Object> fields = new HashMap<>();

    Request(String op) {
        fields.put("op", op);
    }

    /** Adds a field, unless its value is null. */
    Request with(String name, Object value) {
        if (value != null) fields.put(name, value);
        return this;
    }
}
