package example.synod.spring;

import example.synod.Message;
import example.synod.Synod;
import example.synod.UsageException;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;
import javax.sql.DataSource;
import org.apache.ibatis.session.SqlSessionFactory;
import org.springframework.aop.framework.autoproxy.AutoProxyUtils;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.context.SmartLifecycle;
import org.springframework.core.KotlinDetector;
import org.springframework.core.MethodIntrospector;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.scheduling.annotation.Async;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.ReactiveTransactionManager;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import tools.jackson.databind.json.JsonMapper;

/** Rejects at startup what cannot be made safe, registers the listeners, and runs the workers. */
final class SynodLifecycle implements SmartInitializingSingleton, SmartLifecycle {
    private final ConfigurableListableBeanFactory beans;
    private final Synod synod;
    private final JsonMapper json;
    private volatile boolean isRunning;

    SynodLifecycle(ConfigurableListableBeanFactory beans, Synod synod, JsonMapper json) {
        this.beans = beans;
        this.synod = synod;
        this.json = json;
    }

    @Override
    public void afterSingletonsInstantiated() {
        beans.getBeansOfType(DataSource.class)
                .forEach((name, source) ->
                        beans.getBean(EnlistingPostProcessor.class).check(source, name));
        reject(
                beans.getBeanNamesForType(ReactiveTransactionManager.class).length > 0,
                "reactive transactions (R2DBC); use JDBC");
        for (PlatformTransactionManager manager :
                beans.getBeansOfType(PlatformTransactionManager.class).values()) {
            reject(manager.getClass().getName().contains("Jta"), "JTA; remove its transaction manager");
        }
        if (ClassUtils.isPresent(
                "org.apache.ibatis.session.SqlSessionFactory", getClass().getClassLoader())) {
            for (SqlSessionFactory factory :
                    beans.getBeansOfType(SqlSessionFactory.class).values()) {
                reject(
                        factory.getConfiguration().isCacheEnabled()
                                && !factory.getConfiguration().getCacheNames().isEmpty(),
                        "the second-level cache of MyBatis, which is filled before the commit; "
                                + "set mybatis.configuration.cache-enabled=false");
            }
        }
        for (String name : beans.getBeanNamesForType(Object.class)) {
            Class<?> type = AutoProxyUtils.determineTargetClass(beans, name);
            if (type == null
                    || name.startsWith("scopedTarget.")
                    || type.getName().startsWith("org.springframework.")) continue;
            for (Method method : MethodIntrospector.selectMethods(type, ReflectionUtils.USER_DECLARED_METHODS))
                inspect(name, type, method);
        }
    }

    private void inspect(String bean, Class<?> type, Method method) {
        SynodListener listener = AnnotatedElementUtils.findMergedAnnotation(method, SynodListener.class);
        boolean joins = AnnotatedElementUtils.hasAnnotation(method, SynodJoin.class);
        boolean initiates = AnnotatedElementUtils.hasAnnotation(method, SynodTransactional.class);
        if (listener == null && !joins && !initiates) return;
        Class<?> result = method.getReturnType();
        // With @Async, the whole transaction runs on the other thread.
        boolean isFuture = Future.class.isAssignableFrom(result) || CompletionStage.class.isAssignableFrom(result);
        boolean isAsync = AnnotatedElementUtils.hasAnnotation(method, Async.class);
        boolean isReactive = Flow.Publisher.class.isAssignableFrom(result)
                || KotlinDetector.isSuspendingFunction(method)
                || !isFuture && ReactiveAdapterRegistry.getSharedInstance().getAdapter(result) != null;
        reject(isReactive, "reactive methods (WebFlux, Reactor, coroutines), such as " + method);
        reject(
                (joins || listener != null) && (isFuture || isAsync || Callable.class.isAssignableFrom(result)),
                "the asynchronous handler " + method);
        reject(
                initiates && (method.getModifiers() & (Modifier.PRIVATE | Modifier.FINAL | Modifier.STATIC)) != 0,
                "@SynodTransactional on the private, final or static " + method);
        reject(
                joins && beans.getBean(EnlistingPostProcessor.class).hasCache,
                "Hibernate's second-level or query cache in a service that joins, as " + method
                        + " does: it responds before the outcome, so the cache would keep aborted or stale values");
        if (listener == null) return;
        reject(method.getParameterCount() != 1, "a listener without exactly one parameter: " + method);
        Object target = beans.getBean(bean);
        Method invocable = AopUtils.selectInvocableMethod(method, target.getClass());
        ReflectionUtils.makeAccessible(invocable);
        DataSource source = listener.dataSource().isEmpty()
                ? beans.getBean(DataSource.class)
                : beans.getBean(listener.dataSource(), DataSource.class);
        synod.consume(beans.resolveEmbeddedValue(listener.value()), source, listener.concurrency(), message -> {
            Object argument = method.getParameterTypes()[0] == Message.class
                    ? message
                    : json.readValue(message.body(), json.constructType(method.getGenericParameterTypes()[0]));
            try {
                new LocalTransactions.Outermost(ClassUtils.getQualifiedMethodName(method, type))
                        .run(() -> invocable.invoke(target, argument));
            } catch (InvocationTargetException error) {
                throw error.getCause();
            }
        });
    }

    private static void reject(boolean isUsed, String what) {
        if (isUsed) throw new UsageException("Synod does not support " + what);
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

    /** Before the web server, so that a topic has its consumer when the first request publishes. */
    @Override
    public int getPhase() {
        return 0;
    }
}
