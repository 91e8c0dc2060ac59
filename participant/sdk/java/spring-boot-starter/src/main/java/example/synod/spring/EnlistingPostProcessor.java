package example.synod.spring;

import example.synod.EnlistingDataSource;
import example.synod.UsageException;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import javax.sql.DataSource;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.Ordered;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.transaction.PlatformTransactionManager;

/** Wraps the data sources, and their transaction managers. */
final class EnlistingPostProcessor implements BeanPostProcessor, Ordered {
    /** Whether an enlisted Hibernate has a second-level or query cache. */
    volatile boolean hasCache;

    private final SynodProperties properties;
    private final Set<DataSource> local =
            Collections.synchronizedSet(Collections.newSetFromMap(new IdentityHashMap<>()));

    EnlistingPostProcessor(SynodProperties properties) {
        this.properties = properties;
    }

    /** Before other decorators, so that it wraps the pool itself. */
    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof DataSource source) {
            if (!properties.localDataSources().contains(name)) return wrap(source, name);
            local.add(source);
        } else if (bean instanceof PlatformTransactionManager manager) {
            boolean isJpa = HibernateSupport.IS_PRESENT && HibernateSupport.manages(manager);
            if (!isJpa && !(manager instanceof DataSourceTransactionManager)) return bean;
            DataSource source = isJpa
                    ? HibernateSupport.dataSource(manager)
                    : ((DataSourceTransactionManager) manager).getDataSource();
            check(source, name);
            List<EnlistingDataSource> sources = findEnlisting(source);
            // Its methods are final, so the proxy has only its interfaces.
            ProxyFactory proxy = new ProxyFactory(manager);
            boolean isCached = isJpa && !sources.isEmpty() && HibernateSupport.hasCache(manager);
            hasCache |= isCached;
            proxy.addAdvice(new LocalTransactions(manager, sources, isCached));
            return proxy.getProxy(getClass().getClassLoader());
        }
        return bean;
    }

    /** Throws if a connection from this bean could silently write outside the transaction. */
    void check(DataSource source, String name) {
        if (findEnlisting(source) == null) {
            throw new UsageException("Synod cannot enlist the connections of '" + name
                    + "'; declare each of its pools as a bean that no "
                    + "post-processor depends on, or list the data source in synod.local-data-sources");
        }
    }

    private DataSource wrap(DataSource source, String name) {
        if (source instanceof AbstractRoutingDataSource || findEnlisting(source) != null) return source;
        if (!(source instanceof DelegatingDataSource outer)) {
            return new EnlistingDataSource(source, properties.databases().get(name));
        }
        outer.setTargetDataSource(wrap(outer.getTargetDataSource(), name));
        return outer;
    }

    /** Returns what enlists this data source's connections, or null if it has a pool that is neither enlisted nor local. */
    private List<EnlistingDataSource> findEnlisting(DataSource source) {
        if (local.contains(source)) return List.of();
        if (source instanceof DelegatingDataSource outer) return findEnlisting(outer.getTargetDataSource());
        if (source instanceof AbstractRoutingDataSource routing) {
            List<DataSource> targets =
                    new ArrayList<>(routing.getResolvedDataSources().values());
            if (routing.getResolvedDefaultDataSource() != null) targets.add(routing.getResolvedDefaultDataSource());
            var found = targets.stream().map(this::findEnlisting).collect(Collectors.toList());
            return found.contains(null)
                    ? null
                    : found.stream().flatMap(List::stream).distinct().toList();
        }
        try {
            return source == null ? null : List.of(source.unwrap(EnlistingDataSource.class));
        } catch (SQLException | RuntimeException absent) {
            return null;
        }
    }
}
