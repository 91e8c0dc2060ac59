package example.synod.spring;

import example.synod.RegisteredPool;
import example.synod.StandIn;
import example.synod.Synod;
import example.synod.UsageException;
import example.synod.pool.ConnectionPool;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import javax.sql.DataSource;
import org.springframework.aop.framework.Advised;
import org.springframework.aop.scope.ScopedObject;
import org.springframework.aop.scope.ScopedProxyUtils;
import org.springframework.aop.target.SimpleBeanTargetSource;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.jdbc.datasource.AbstractDriverBasedDataSource;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.ClassUtils;

/** Registers the pools among the beans, and knows which of them are behind each data source. */
final class DataSources {
    static final boolean HAS_DYNAMIC_DATASOURCE = ClassUtils.isPresent(
            "com.baomidou.dynamic.datasource.DynamicRoutingDataSource", DataSources.class.getClassLoader());

    /** The packages of OpenTelemetry, datasource-proxy, p6spy, and the Spring Boot starters for the last two. */
    private static final List<String> OBSERVER_PACKAGES = List.of(
            "io.opentelemetry.instrumentation.",
            "net.ttddyy.dsproxy.",
            "com.p6spy.",
            "com.github.gavlyukovskiy.boot.jdbc.");

    private final ConfigurableListableBeanFactory beans;
    private final SynodProperties properties;
    /** Each data source by its bean's name, before later post-processors have decorated it. */
    private final Map<String, DataSource> undecorated = new ConcurrentHashMap<>();

    /** The guard of each router of dynamic-datasource, by its bean's name. */
    private final Map<String, DynamicRouterGuard> dynamicRouters = new ConcurrentHashMap<>();

    /** The registration behind each {@link PoolProxy}. */
    private final Map<DataSource, RegisteredPool> proxiedPools = Collections.synchronizedMap(new IdentityHashMap<>());

    private final Map<String, RefreshablePool> refreshablePools = new ConcurrentHashMap<>();

    DataSources(ConfigurableListableBeanFactory beans, SynodProperties properties) {
        this.beans = beans;
        this.properties = properties;
    }

    /** Returns the data source that replaces this bean. */
    DataSource register(DataSource source, String name) {
        // Spring Cloud initializes a bean again to rebind its properties, and ignores the result.
        boolean isRebound =
                undecorated.containsKey(name) && beans.containsSingleton(name) && !beans.isFactoryBean(name);
        if (isRebound) return source;

        List<String> named = properties.poolsBehind().getOrDefault(name, List.of());
        DataSource replacement;
        if (isLocal(name) || StandIn.passesThrough(source)) {
            replacement = source;
        } else if (!named.isEmpty() && !named.contains(name)) {
            replacement = guardRouter(source, name, namedPools(name));
        } else if (HAS_DYNAMIC_DATASOURCE && DynamicRouterGuard.accepts(source)) {
            DynamicRouterGuard guard =
                    new DynamicRouterGuard(source, name, properties.localDataSources(), this::registerKnown);
            dynamicRouters.put(name, guard);
            replacement = guard.install();
        } else {
            replacement = isRefreshable(source, name) ? registerRefreshable(source, name) : registerKnown(source, name);
            if (replacement != source && replacement instanceof RegisteredPool pool) {
                replacement = PoolProxy.wrap(source, pool);
                proxiedPools.put(replacement, pool);
            }
        }
        undecorated.put(name, replacement);
        return replacement;
    }

    /**
     * Returns the registered pools behind a data source, which the named bean is or uses.
     *
     * @throws UsageException if one of its connections could silently write outside the transaction
     */
    List<RegisteredPool> registeredPools(DataSource source, String name) {
        return pools(source, name).stream()
                .filter(RegisteredPool.class::isInstance)
                .map(RegisteredPool.class::cast)
                .distinct()
                .toList();
    }

    /** Returns the data source that has this name in dynamic-datasource, or else the bean. */
    DataSource named(String name) {
        return dynamicRouters.values().stream()
                .map(router -> router.targets().get(name))
                .filter(Objects::nonNull)
                .findFirst()
                .orElseGet(() -> beans.getBean(name, DataSource.class));
    }

    private DataSource registerKnown(DataSource source, String name) {
        if (source instanceof RegisteredPool || beanNameOf(source).isPresent()) return source;
        if (source instanceof AbstractRoutingDataSource) return guardRouter(source, name, pools(source, name));
        if (source instanceof DelegatingDataSource wrapper && hasSpringsBehavior(wrapper)) {
            wrapper.setTargetDataSource(registerKnown(wrapper.getTargetDataSource(), name));
            return wrapper;
        }
        boolean isUnpooled = source instanceof AbstractDriverBasedDataSource && hasSpringsBehavior(source);
        Optional<ConnectionPool> known = ConnectionPool.find(source);
        if (known.isEmpty() && !isUnpooled && !isTestDatabase(source)) throw unknown(source, name);
        ConnectionPool pool = known.orElseGet(() -> ConnectionPool.of(source, Integer.MAX_VALUE));
        return Synod.register(pool, properties.databases().get(name));
    }

    /** In another scope, such as that of a tenant, a bean's pools may lead to different databases. */
    private boolean isRefreshable(DataSource source, String name) {
        return hasRefreshScope(name) && ConnectionPool.find(source).isPresent();
    }

    private boolean hasRefreshScope(String name) {
        return beans.containsBeanDefinition(name)
                && "refresh".equals(beans.getMergedBeanDefinition(name).getScope());
    }

    private RegisteredPool registerRefreshable(DataSource source, String name) {
        ConnectionPool pool = ConnectionPool.find(source).orElseThrow();
        if (refreshablePools.containsKey(name)) {
            refreshablePools.get(name).replace(pool);
            return proxiedPools.remove(undecorated.get(name));
        }
        refreshablePools.put(name, new RefreshablePool(beans, name, pool));
        return Synod.register(refreshablePools.get(name), properties.databases().get(declaredName(name)));
    }

    /** Returns the name of the bean behind a scoped proxy, or an empty string for any other data source. */
    private static String scopedTargetOf(DataSource source) {
        if (!(source instanceof ScopedObject && source instanceof Advised proxy)) return "";
        return proxy.getTargetSource() instanceof SimpleBeanTargetSource target ? target.getTargetBeanName() : "";
    }

    private boolean isLocal(String bean) {
        return properties.localDataSources().contains(bean)
                || properties.localDataSources().contains(declaredName(bean));
    }

    /** Returns the name that the application has given a bean, which Spring changes if the bean has a scoped proxy. */
    private static String declaredName(String name) {
        return ScopedProxyUtils.isScopedTarget(name) ? ScopedProxyUtils.getOriginalBeanName(name) : name;
    }

    /** The test mode accepts any data source that leads to no registered pool, such as that of an embedded database. */
    private static boolean isTestDatabase(DataSource source) {
        try {
            return StandIn.current() != null && !source.isWrapperFor(RegisteredPool.class);
        } catch (SQLException unsupported) {
            return true;
        }
    }

    private static DataSource guardRouter(DataSource router, String name, List<DataSource> pools) {
        // With a local data source behind it, a connection that is not enlisted is no mistake.
        boolean alwaysEnlists = pools.stream().allMatch(RegisteredPool.class::isInstance);
        return alwaysEnlists ? RouterGuard.wrap(router, name, pools.size()) : router;
    }

    /** Returns the registered pools and the local data sources to which a data source leads. */
    private List<DataSource> pools(DataSource source, String name) {
        if (source instanceof RegisteredPool || StandIn.passesThrough(source)) return List.of(source);
        if (proxiedPools.containsKey(source)) return List.of(proxiedPools.get(source));
        String scopedTarget = scopedTargetOf(source);
        if (hasRefreshScope(scopedTarget)) return pools(beans.getBean(scopedTarget, DataSource.class), name);
        String bean = beanNameOf(source).orElse("");
        if (isLocal(bean)) return List.of(source);
        boolean decoratesPool = proxiedPools.containsKey(undecorated.get(bean));
        if (decoratesPool && onlyObserves(source)) return pools(undecorated.get(bean), name);
        if (source instanceof DelegatingDataSource wrapper && hasSpringsBehavior(wrapper)) {
            return pools(wrapper.getTargetDataSource(), name);
        }
        List<String> named = properties.poolsBehind().getOrDefault(bean, List.of());
        // A bean names itself if a later post-processor decorates it.
        boolean isBehindItsDecorator = named.contains(bean) && undecorated.get(bean) == source;
        if (!named.isEmpty() && !isBehindItsDecorator) return namedPools(bean);
        if (dynamicRouters.containsKey(bean)) {
            List<DataSource> found = new ArrayList<>();
            dynamicRouters.get(bean).targets().forEach((key, target) -> {
                boolean isLocal = properties.localDataSources().contains(key);
                found.addAll(isLocal ? List.of(target) : pools(target, key));
            });
            return found;
        }
        if (source instanceof AbstractRoutingDataSource router) {
            List<DataSource> targets =
                    new ArrayList<>(router.getResolvedDataSources().values());
            if (router.getResolvedDefaultDataSource() != null) targets.add(router.getResolvedDefaultDataSource());
            return targets.stream()
                    .flatMap(target -> pools(target, name).stream())
                    .toList();
        }
        throw unknown(source, name);
    }

    private List<DataSource> namedPools(String wrapper) {
        List<DataSource> found = new ArrayList<>();
        for (String name : properties.poolsBehind().get(wrapper)) {
            DataSource target = name.equals(wrapper) ? undecorated.get(name) : beans.getBean(name, DataSource.class);
            found.addAll(pools(target, name));
        }
        return found;
    }

    private Optional<String> beanNameOf(DataSource source) {
        return undecorated.keySet().stream()
                .filter(name -> undecorated.get(name) == source
                        || beans.containsSingleton(name) && beans.getSingleton(name) == source)
                .findFirst();
    }

    /** Returns whether this is a decorator that only logs or traces. Any other may lend another pool's connections. */
    private static boolean onlyObserves(DataSource decorator) {
        return OBSERVER_PACKAGES.stream().anyMatch(decorator.getClass().getName()::startsWith);
    }

    /** A subclass that overrides {@code getConnection} may route anywhere. */
    private static boolean hasSpringsBehavior(DataSource source) {
        Class<?> implementer =
                ClassUtils.getMethod(source.getClass(), "getConnection").getDeclaringClass();
        return implementer.getName().startsWith("org.springframework.jdbc.");
    }

    private static UsageException unknown(DataSource source, String name) {
        String type = source == null
                ? "missing data source"
                : ClassUtils.getUserClass(source).getName();
        String message = """
                Synod cannot enlist the connections of '%s', because its %s is not a registered pool.
                Declare each pool as a bean that no post-processor depends on.
                For a wrapper or router, name those beans in synod.pools-behind.BEAN.
                For a pool other than HikariCP or Druid, declare Synod.register(ConnectionPool.of(pool, limit), name).
                If it never takes part in a transaction, list its bean in synod.local-data-sources.
                See https://synod.example/blob/main/coordinator/docs/develop/java/pools.md#wrappers-and-routers""";
        return new UsageException(message.formatted(name, type));
    }
}
