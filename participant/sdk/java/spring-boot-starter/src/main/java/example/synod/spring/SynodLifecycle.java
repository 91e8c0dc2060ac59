package example.synod.spring;

import static java.nio.charset.StandardCharsets.UTF_8;

import example.synod.Message;
import example.synod.Synod;
import example.synod.json.JsonCodec;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.ParameterizedType;
import java.lang.reflect.Type;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import javax.sql.DataSource;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.context.SmartLifecycle;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;

/** Runs the startup checks, registers the listeners, and runs the workers. */
final class SynodLifecycle implements SmartInitializingSingleton, SmartLifecycle {
    private final ConfigurableListableBeanFactory beans;
    private final Synod synod;
    private final JsonCodec json;
    private volatile boolean isRunning;

    SynodLifecycle(ConfigurableListableBeanFactory beans, Synod synod, JsonCodec json) {
        this.beans = beans;
        this.synod = synod;
        this.json = json;
    }

    @Override
    public void afterSingletonsInstantiated() {
        StartupChecks checks = new StartupChecks(beans);
        checks.checkBeans();
        TaskGuards.installForAsyncMethods(beans);
        Monitors monitors = ((SpringFramework) synod.framework()).monitors;
        for (String name : beans.getBeanNamesForType(Object.class)) {
            Class<?> type = AutoProxyUtils.determineTargetClass(beans, name);
            if (type == null || name.startsWith("scopedTarget.")) continue;
            for (Method method : methodsOf(type)) {
                checks.checkMethod(name, type, method);
                monitors.add(type, method);
                SynodListener listener = AnnotatedElementUtils.findMergedAnnotation(method, SynodListener.class);
                if (listener != null) subscribe(name, type, method, listener);
            }
        }
    }

    private static Set<Method> methodsOf(Class<?> type) {
        try {
            return MethodIntrospector.selectMethods(type, ReflectionUtils.USER_DECLARED_METHODS);
        } catch (IllegalStateException | LinkageError unresolved) {
            // A library's bean may refer to an optional dependency. Spring finds no annotations on it either.
            return Set.of();
        }
    }

    private void subscribe(String bean, Class<?> type, Method method, SynodListener listener) {
        Object target = beans.getBean(bean);
        Method invocable = AopUtils.selectInvocableMethod(method, target.getClass());
        ReflectionUtils.makeAccessible(invocable);
        DataSource source = listener.dataSource().isEmpty()
                ? beans.getBean(DataSource.class)
                : beans.getBean(EnlistingPostProcessor.class).dataSources.named(listener.dataSource());
        Duration timeout = listener.timeout().isEmpty()
                ? null
                : DurationStyle.detectAndParse(beans.resolveEmbeddedValue(listener.timeout()));
        String topic = beans.resolveEmbeddedValue(listener.value());
        String name = ClassUtils.getQualifiedMethodName(method, type);
        Type parameter = method.getGenericParameterTypes()[0];
        if (listener.batch()) {
            Type element = ((ParameterizedType) parameter).getActualTypeArguments()[0];
            synod.consumeBatch(topic, source, listener.concurrency(), timeout, messages -> {
                List<Object> arguments = messages.stream()
                        .map(message -> convert(message, element))
                        .toList();
                invoke(name, target, invocable, arguments);
            });
        } else {
            synod.consume(
                    topic,
                    source,
                    listener.concurrency(),
                    timeout,
                    listener.transactional(),
                    message -> invoke(name, target, invocable, convert(message, parameter)));
        }
    }

    private Object convert(Message message, Type type) {
        return type == Message.class ? message : json.decode(new String(message.body(), UTF_8), type);
    }

    private static void invoke(String name, Object target, Method method, Object argument) throws Throwable {
        try {
            new LocalTransactions.Outermost(name).run(() -> method.invoke(target, argument));
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }

    @Override
    public void start() {
        try {
            synod.startWorkers();
            isRunning = true;
        } catch (InterruptedException interrupt) {
            Thread.currentThread().interrupt();
        }
    }

    @Override
    public void stop() {
        synod.close();
        isRunning = false;
    }

    @Override
    public boolean isRunning() {
        return isRunning;
    }

    /** Starts before the web server, so that a topic has its consumer when the first request publishes. */
    @Override
    public int getPhase() {
        return 0;
    }
}
