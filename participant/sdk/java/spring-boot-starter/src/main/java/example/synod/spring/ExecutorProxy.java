package example.synod.spring;

import example.synod.Synod;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.Collection;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.target.SingletonTargetSource;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.Trigger;
import org.springframework.scheduling.concurrent.ConcurrentTaskScheduler;
import org.springframework.scheduling.concurrent.SimpleAsyncTaskScheduler;
import org.springframework.util.ClassUtils;

/**
 * Applies {@link Synod#guardTask} to the executors and schedulers that {@link TaskGuards} cannot decorate. A recurring
 * task is no part of the work that has scheduled it, and stays as it is.
 */
final class ExecutorProxy implements MethodInterceptor {
    /** The methods whose first argument is a task that runs once, or a collection of those. */
    private static final Set<String> SUBMITTING_METHODS = Set.of(
            "execute",
            "submit",
            "submitCompletable",
            "submitListenable",
            "submitWithTimeout",
            "invokeAll",
            "invokeAllUninterruptibly",
            "invokeAny",
            "schedule");

    /** Spring defines a proxy in the package of its superclass, and those of the JDK are closed. */
    private static final Map<Class<?>, Class<?>> OPEN_SUBCLASSES = Map.of(
            ThreadPoolExecutor.class, OpenThreadPool.class,
            ScheduledThreadPoolExecutor.class, OpenScheduledThreadPool.class,
            ForkJoinPool.class, OpenForkJoinPool.class);

    static class OpenThreadPool extends ThreadPoolExecutor {
        OpenThreadPool() {
            super(0, 1, 0, TimeUnit.SECONDS, new SynchronousQueue<>());
        }
    }

    static class OpenScheduledThreadPool extends ScheduledThreadPoolExecutor {
        OpenScheduledThreadPool() {
            super(0);
        }
    }

    static class OpenForkJoinPool extends ForkJoinPool {}

    private ExecutorProxy() {}

    /** Returns whether the bean lacks a guard, and whether a proxy can have every type that it may be injected as. */
    static boolean isNeededFor(Object bean) {
        boolean lacksGuard = bean instanceof TaskScheduler || (bean instanceof Executor && !TaskGuards.install(bean));
        if (!lacksGuard || TaskGuards.comparesTasks(bean)) return false;
        return isHidden(bean.getClass()) || hasOnlyFinalSettings(bean) || canSubclass(superclassFor(bean));
    }

    static Object wrap(Object executor) {
        ProxyFactory proxy = new ProxyFactory(executor);
        proxy.setTargetSource(new SingletonTargetSource(executor) {
            @Override
            public Class<?> getTargetClass() {
                return superclassFor(executor);
            }
        });
        proxy.setProxyTargetClass(!isHidden(executor.getClass()));
        proxy.addAdvice(new ExecutorProxy());
        Object guarded = proxy.getProxy(ClassUtils.getDefaultClassLoader());
        if (hasOnlyFinalSettings(executor)) ProxyFields.copy(executor, guarded);
        return guarded;
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        Object[] arguments = invocation.getArguments();
        if (submitsOnce(invocation.getMethod())) {
            arguments[0] = guard(invocation.getMethod().getParameterTypes()[0], arguments[0]);
        }
        return invocation.proceed();
    }

    private static Class<?> superclassFor(Object executor) {
        return OPEN_SUBCLASSES.getOrDefault(executor.getClass(), executor.getClass());
    }

    private static boolean submitsOnce(Method method) {
        if (!SUBMITTING_METHODS.contains(method.getName()) || method.getParameterCount() == 0) return false;
        return method.getParameterCount() == 1 || method.getParameterTypes()[1] != Trigger.class;
    }

    private static Object guard(Class<?> type, Object task) {
        if (task == null) return null;
        if (type == Runnable.class) return Synod.guardTask((Runnable) task);
        if (type == Callable.class && task instanceof Callable<?> callable) return Synod.guardCallable(callable);
        if (type != Collection.class) return task;
        return ((Collection<?>) task)
                .stream().map(one -> guard(Callable.class, one)).toList();
    }

    /** Returns whether the application knows only the interfaces of this class, as of a lambda or a JDK's wrapper. */
    private static boolean isHidden(Class<?> type) {
        boolean isInternal =
                !Modifier.isPublic(type.getModifiers()) && type.getName().startsWith("java.");
        return isInternal || ClassUtils.isLambdaClass(type);
    }

    /** Returns whether this is one of Spring's schedulers whose final methods only access settings. */
    private static boolean hasOnlyFinalSettings(Object bean) {
        boolean isKnown = bean instanceof SimpleAsyncTaskScheduler || bean instanceof ConcurrentTaskScheduler;
        return isKnown && !Modifier.isFinal(bean.getClass().getModifiers());
    }

    /** A proxy's final methods and public fields would lack the executor's state. */
    private static boolean canSubclass(Class<?> type) {
        boolean hasConstructor = Stream.of(type.getDeclaredConstructors())
                .anyMatch(constructor -> !Modifier.isPrivate(constructor.getModifiers()));
        boolean hasFinalMethod = Stream.of(type.getMethods())
                .anyMatch(method ->
                        method.getDeclaringClass() != Object.class && Modifier.isFinal(method.getModifiers()));
        boolean hasField = Stream.of(type.getFields()).anyMatch(field -> !Modifier.isStatic(field.getModifiers()));
        boolean isOpen = type.getModule().isOpen(type.getPackageName(), ProxyFactory.class.getModule());
        return isOpen && !Modifier.isFinal(type.getModifiers()) && hasConstructor && !hasFinalMethod && !hasField;
    }
}
