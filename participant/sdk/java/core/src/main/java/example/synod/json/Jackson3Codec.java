package example.synod.json;

import java.lang.reflect.Type;
import tools.jackson.databind.json.JsonMapper;

/**
 * The codec for Jackson 3.
 *
 * @param mapper has the application's settings and modules
 */
public record Jackson3Codec(JsonMapper mapper) implements JsonCodec {
    Jackson3Codec() {
        this(JsonMapper.shared());
    }

    @Override
    public String encode(Object value) {
        return mapper.writeValueAsString(value);
    }

    @Override
    public <T> T decode(String json, Type type) {
        return mapper.readValue(json, mapper.constructType(type));
    }
}
