package example.synod.spring;

import example.synod.Scope;
import java.lang.invoke.MethodType;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.stereotype.Component;

/**
 * Rejects a callee's write under a {@code synchronized} method of the application's components. The method unlocks
 * before the write commits, so the next request would read the old row.
 */
final class Monitors {
    private static final StackWalker STACK = StackWalker.getInstance(StackWalker.Option.RETAIN_CLASS_REFERENCE);

    private record Signature(Class<?> type, String name, String descriptor) {}

    private final Set<Signature> methods = ConcurrentHashMap.newKeySet();

    /** Libraries declare their beans with {@code @Bean}, and their monitors protect only their own state. */
    void add(Class<?> beanType, Method method) {
        if (!Modifier.isSynchronized(method.getModifiers())) return;
        if (!AnnotatedElementUtils.hasAnnotation(beanType, Component.class)) return;
        String descriptor = MethodType.methodType(method.getReturnType(), method.getParameterTypes())
                .toMethodDescriptorString();
        methods.add(new Signature(method.getDeclaringClass(), method.getName(), descriptor));
    }

    boolean isEmpty() {
        return methods.isEmpty();
    }

    void checkNoneHeld(Scope scope) {
        Signature held = STACK.walk(frames -> frames.map(
                        frame -> new Signature(frame.getDeclaringClass(), frame.getMethodName(), frame.getDescriptor()))
                .filter(methods::contains)
                .findFirst()
                .orElse(null));
        if (held == null) return;
        throw scope.reject("a route that joins has written under the synchronized " + held.type.getName() + "."
                + held.name + ", which unlocks before the commit; " + StartupChecks.MONITOR_REMEDY);
    }
}
