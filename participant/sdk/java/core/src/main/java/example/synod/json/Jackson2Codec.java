package example.synod.json;

import com.fasterxml.jackson.databind.DeserializationFeature;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Type;

/**
 * The codec for Jackson 2.
 *
 * @param mapper has the application's settings and modules
 */
public record Jackson2Codec(ObjectMapper mapper) implements JsonCodec {
    /** Ignores unknown fields, as Jackson 3 does, so that a publisher can add one. */
    Jackson2Codec() {
        this(new ObjectMapper().disable(DeserializationFeature.FAIL_ON_UNKNOWN_PROPERTIES));
    }

    @Override
    public String encode(Object value) {
        try {
            return mapper.writeValueAsString(value);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    @Override
    public <T> T decode(String json, Type type) {
        try {
            return mapper.readValue(json, mapper.constructType(type));
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }
}
