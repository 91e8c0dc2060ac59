package example.synod.spring;

import example.synod.RegisteredPool;
import java.io.Closeable;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.sql.Connection;
import java.util.stream.Stream;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.util.ClassUtils;

/**
 * Gives the bean of a registered pool the class and the settings of its original. Applications inject a pool by its
 * class, migration tools copy it, and Spring Cloud finds the proxy's target when it rebinds properties.
 */
record PoolProxy(RegisteredPool pool) implements MethodInterceptor {
    static DataSource wrap(DataSource original, RegisteredPool pool) {
        ProxyFactory proxy = new ProxyFactory();
        proxy.setTarget(original);
        proxy.addAdvice(new PoolProxy(pool));
        if (canSubclass(original.getClass())) {
            proxy.setProxyTargetClass(true);
        } else {
            // Other interfaces, such as ConnectionPoolDataSource, would provide unguarded connections.
            Stream.of(ClassUtils.getAllInterfaces(original))
                    .filter(type -> DataSource.class.isAssignableFrom(type) || type == Closeable.class)
                    .forEach(proxy::addInterface);
        }
        return (DataSource) proxy.getProxy(original.getClass().getClassLoader());
    }

    /** Druid's {@code getConnection} returns a class of its own, which a guarded connection cannot be. */
    private static boolean canSubclass(Class<?> type) {
        boolean hasConstructor = Stream.of(type.getDeclaredConstructors())
                .anyMatch(constructor -> !Modifier.isPrivate(constructor.getModifiers()));
        boolean canGuardConnections = Stream.of(type.getMethods())
                .filter(method -> Connection.class.isAssignableFrom(method.getReturnType()))
                .allMatch(PoolProxy::canGuard);
        return !Modifier.isFinal(type.getModifiers()) && hasConstructor && canGuardConnections;
    }

    private static boolean canGuard(Method method) {
        return method.getReturnType() == Connection.class
                && !Modifier.isFinal(method.getModifiers())
                && ClassUtils.hasMethod(DataSource.class, method.getName(), method.getParameterTypes());
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        Method method = invocation.getMethod();
        Object[] arguments = invocation.getArguments();
        Object proxy = ((ProxyMethodInvocation) invocation).getProxy();
        return switch (method.getName()) {
            case "getConnection" ->
                arguments.length == 0
                        ? pool.getConnection()
                        : pool.getConnection((String) arguments[0], (String) arguments[1]);
            case "unwrap" -> ((Class<?>) arguments[0]).isInstance(proxy) ? proxy : pool.unwrap((Class<?>) arguments[0]);
            case "isWrapperFor" -> pool.isWrapperFor((Class<?>) arguments[0]);
            default -> {
                for (int index = 0; index < arguments.length; index++) {
                    if (arguments[index] instanceof Connection guarded) arguments[index] = pool.originalOf(guarded);
                }
                yield invocation.proceed();
            }
        };
    }
}
