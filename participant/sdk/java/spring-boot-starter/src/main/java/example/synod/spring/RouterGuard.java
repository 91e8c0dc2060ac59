package example.synod.spring;

import example.synod.EnlistedConnection;
import example.synod.RegisteredPool;
import example.synod.Scope;
import example.synod.UsageException;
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
record RouterGuard(DataSource router, String name, int poolCount) implements MethodInterceptor {
    static DataSource wrap(DataSource router, String name, int poolCount) {
        ProxyFactory proxy = new ProxyFactory(router);
        // Applications and libraries cast a router to its class.
        proxy.setProxyTargetClass(!Modifier.isFinal(router.getClass().getModifiers()));
        proxy.addAdvice(new RouterGuard(router, name, poolCount));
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
                if (poolCount > 1 && Scope.current() == scope) requireSelected(enlisted, scope);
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
    private void requireSelected(EnlistedConnection used, Scope scope) throws SQLException {
        // An enlisted connection borrows nothing until its first statement.
        try (Connection probe = router.getConnection()) {
            EnlistedConnection enlisted = requireEnlisted(probe, scope);
            // A router with a transaction of its own lends the same connection again.
            if (enlisted == used) return;
            // The probe shares its session with the statement, whose settings a cleanup would reset.
            enlisted.beforeEachStatement(() -> {
                throw scope.reject("'" + name + "' has several pools and runs SQL when a connection is closed; "
                        + "set up the session only when it is borrowed");
            });
            RegisteredPool selected = enlisted.pool();
            if (selected == used.pool()) return;
            throw rejectOtherPool(scope, name, selected, used);
        }
    }

    static UsageException rejectOtherPool(Scope scope, String router, DataSource selected, EnlistedConnection used) {
        return scope.reject("'" + router + "' selects " + selected
                + ", but the open local transaction would run the statement on " + used.pool()
                + "; keep @SynodTransactional, and move @Transactional to the methods that use one database");
    }
}
