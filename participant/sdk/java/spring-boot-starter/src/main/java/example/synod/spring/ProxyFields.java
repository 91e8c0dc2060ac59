package example.synod.spring;

import java.lang.reflect.Modifier;
import org.springframework.util.ReflectionUtils;

/** A proxy that is a subclass cannot forward its final methods, and those read its own fields. */
final class ProxyFields {
    private ProxyFields() {}

    /** Gives the proxy the present value of each field that it has in common with its original. */
    static void copy(Object original, Object proxy) {
        ReflectionUtils.doWithFields(
                original.getClass(),
                field -> {
                    ReflectionUtils.makeAccessible(field);
                    field.set(proxy, field.get(original));
                },
                field -> !Modifier.isStatic(field.getModifiers())
                        && field.getDeclaringClass().isInstance(proxy));
    }
}
