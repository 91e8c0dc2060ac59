package example.synod.spring;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.ds.GroupDataSource;
import com.baomidou.dynamic.datasource.ds.ItemDataSource;
import com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder;
import example.synod.EnlistedConnection;
import example.synod.RegisteredPool;
import example.synod.Scope;
import example.synod.UsageException;
import java.util.HashMap;
import java.util.Map;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.BiFunction;
import javax.sql.DataSource;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.ProxyFactory;

/**
 * Registers the pools that baomidou's dynamic-datasource creates, which are not beans, and checks its selection in a
 * scope. Unlike {@link RouterGuard}, it can ask the router, so it also works if some of the targets are local.
 */
final class DynamicRouterGuard implements MethodInterceptor {
    private final DynamicRoutingDataSource router;
    private final String name;
    private final Set<String> localNames;

    /** Takes a pool and its name, and returns the registered pool. */
    private final BiFunction<DataSource, String, DataSource> registrar;

    DynamicRouterGuard(
            DataSource router,
            String name,
            Set<String> localNames,
            BiFunction<DataSource, String, DataSource> registrar) {
        this.router = (DynamicRoutingDataSource) router;
        this.name = name;
        this.localNames = localNames;
        this.registrar = registrar;
    }

    static boolean accepts(DataSource source) {
        return source instanceof DynamicRoutingDataSource;
    }

    /** Registers the pools, and returns the data source that replaces the router. */
    DataSource install() {
        router.getDataSources().forEach(this::register);
        ProxyFactory proxy = new ProxyFactory(router);
        proxy.setProxyTargetClass(true);
        proxy.addAdvice(this);
        return (DataSource) proxy.getProxy(router.getClass().getClassLoader());
    }

    /** Returns the data sources behind the router, by their names. */
    Map<String, DataSource> targets() {
        Map<String, DataSource> targets = new HashMap<>(router.getDataSources());
        targets.replaceAll((key, target) -> unwrap(target));
        return targets;
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        String method = invocation.getMethod().getName();
        Object[] arguments = invocation.getArguments();
        if (method.equals("addDataSource")) register((String) arguments[0], (DataSource) arguments[1]);

        Scope scope = Scope.current();
        if (scope == null || !method.equals("getConnection") || selectedPool(scope) == null)
            return invocation.proceed();
        Object connection = invocation.proceed();
        if (connection instanceof EnlistedConnection enlisted) {
            // A local transaction keeps its first connection, even if @DS then selects another pool.
            enlisted.beforeEachStatement(() -> {
                RegisteredPool selected = Scope.current() == scope ? selectedPool(scope) : null;
                if (selected == null || selected == enlisted.pool()) return null;
                throw RouterGuard.rejectOtherPool(scope, name, selected, enlisted);
            });
        }
        return connection;
    }

    private void register(String key, DataSource target) {
        if (localNames.contains(key) || !(target instanceof ItemDataSource item)) return;
        if (Boolean.TRUE.equals(item.getSeata()) || Boolean.TRUE.equals(item.getP6spy())) {
            throw new UsageException("Synod cannot reach the pool of '" + key + "' behind its wrapper; "
                    + "turn off spring.datasource.dynamic.seata and spring.datasource.dynamic.p6spy");
        }
        item.setDataSource(registrar.apply(item.getDataSource(), key));
    }

    /** Returns null if the router selects a local data source. */
    private RegisteredPool selectedPool(Scope scope) {
        Set<String> members = membersOfSelectedGroup();
        if (members.size() > 1) {
            // Asking the router would advance the group's rotation, and so return another member each time.
            if (localNames.containsAll(members)) return null;
            throw scope.reject(
                    "Synod cannot enlist a load-balanced group of '" + name + "'; select one member with @DS, or list "
                            + members + " in synod.local-data-sources if they are replicas");
        }
        DataSource selected = router.determineDataSource();
        if (unwrap(selected) instanceof RegisteredPool pool) return pool;
        if (localNames.stream().anyMatch(key -> router.getDataSources().get(key) == selected)) return null;
        throw scope.reject("'" + name + "' selects a data source that Synod cannot enlist; "
                + "give it only registered pools, or list the data source in synod.local-data-sources");
    }

    private Set<String> membersOfSelectedGroup() {
        String key = DynamicDataSourceContextHolder.peek();
        GroupDataSource group =
                key == null ? null : router.getGroupDataSources().get(key);
        return group == null ? Set.of() : new TreeSet<>(group.getDataSourceMap().keySet());
    }

    private static DataSource unwrap(DataSource target) {
        return target instanceof ItemDataSource item ? item.getDataSource() : target;
    }
}
