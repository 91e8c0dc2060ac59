package example.synod.spring;

import example.synod.EnlistedConnection;
import example.synod.RegisteredPool;
import example.synod.Scope;
import java.lang.reflect.Modifier;
import java.sql.Connection;
import java.sql.SQLException;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.ProxyFactory;

/**
 * Checks in a scope that a router's connections are enlisted, and that each statement goes to the pool that the router
 * selects.
 */
record RouterGuard(DataSource router, String name) implements MethodInterceptor {
    static DataSource wrap(DataSource router, String name) {
        ProxyFactory proxy = new ProxyFactory(router);
        // Applications and libraries cast a router to its class.
        proxy.setProxyTargetClass(!Modifier.isFinal(router.getClass().getModifiers()));
        proxy.addAdvice(new RouterGuard(router, name));
        return (DataSource) proxy.getProxy(router.getClass().getClassLoader());
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        Object result = invocation.proceed();
        Scope scope = Scope.current();
        if (scope == null || !(result instanceof Connection connection) || HibernateSupport.isAllocatingIds()) {
            return result;
        }
        try {
            EnlistedConnection enlisted = requireEnlisted(connection, scope);
            enlisted.beforeEachStatement(() -> {
                if (Scope.current() == scope) requireSelected(enlisted.pool(), scope);
                return null;
            });
            return connection;
        } catch (SQLException | RuntimeException error) {
            connection.close();
            throw error;
        }
    }

    private EnlistedConnection requireEnlisted(Connection connection, Scope scope) throws SQLException {
        if (connection.isWrapperFor(EnlistedConnection.class)) return connection.unwrap(EnlistedConnection.class);
        throw scope.reject(
                "'" + name + "' returned a connection that Synod cannot enlist; give it only registered pools, "
                        + "or use Synod.outside for work that must commit alone");
    }

    /** A local transaction keeps its first connection, even if the routing key changes. */
    private void requireSelected(RegisteredPool used, Scope scope) throws SQLException {
        // An enlisted connection borrows nothing until its first statement.
        try (Connection probe = router.getConnection()) {
            RegisteredPool selected = requireEnlisted(probe, scope).pool();
            if (selected == used) return;
            throw scope.reject("'" + name + "' selects " + selected
                    + ", but the open local transaction would run the statement on " + used
                    + "; keep @SynodTransactional, and move @Transactional to the methods that use one database");
        }
    }
}
