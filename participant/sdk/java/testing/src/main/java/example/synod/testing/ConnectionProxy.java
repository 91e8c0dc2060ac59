package example.synod.testing;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;

/** A connection that changes some methods of another. */
abstract class ConnectionProxy implements InvocationHandler {
    final Connection target;
    final Connection proxy = (Connection)
            Proxy.newProxyInstance(ConnectionProxy.class.getClassLoader(), new Class<?>[] {Connection.class}, this);

    ConnectionProxy(Connection target) {
        this.target = target;
    }

    @Override
    public final Object invoke(Object self, Method method, Object[] arguments) throws Throwable {
        return method.getName().equals("equals") ? self == arguments[0] : intercept(method, arguments);
    }

    /** Runs a method of the proxy. {@code arguments} is null if the method has none. */
    abstract Object intercept(Method method, Object[] arguments) throws Throwable;

    final Object forward(Method method, Object[] arguments) throws Throwable {
        return call(target, method, arguments);
    }

    static Object call(Object target, Method method, Object[] arguments) throws Throwable {
        try {
            return method.invoke(target, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }
}
