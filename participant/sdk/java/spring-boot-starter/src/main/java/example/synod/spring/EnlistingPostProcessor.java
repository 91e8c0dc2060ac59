package example.synod.spring;

import example.synod.RegisteredPool;
import java.util.List;
import java.util.function.BooleanSupplier;
import javax.sql.DataSource;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.aop.support.AbstractPointcutAdvisor;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.core.Ordered;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.util.ClassUtils;

/** Registers the data sources, and adapts Spring's transaction managers, executors, rollback rules and cache annotations. */
final class EnlistingPostProcessor implements BeanPostProcessor, Ordered {
    private static final boolean HAS_POOL_METADATA = ClassUtils.isPresent(
            "org.springframework.boot.jdbc.metadata.DataSourcePoolMetadataProvider",
            EnlistingPostProcessor.class.getClassLoader());

    final DataSources dataSources;
    /** Whether an enlisted Hibernate has a second-level or query cache. */
    volatile boolean hasCache;

    private final BeanFactory beans;

    EnlistingPostProcessor(BeanFactory beans, DataSources dataSources) {
        this.beans = beans;
        this.dataSources = dataSources;
    }

    /** Runs before other decorators, so that it sees the pool itself. */
    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    /** An executor reads its decorator when it is initialized. */
    @Override
    public Object postProcessBeforeInitialization(Object bean, String name) {
        TaskGuards.install(bean);
        return bean;
    }

    @Override
    public Object postProcessAfterInitialization(Object bean, String name) {
        if (bean instanceof DataSource source) return dataSources.register(source, name);
        if (bean.getClass() == CacheInterceptor.class) {
            return new ScopedCacheInterceptor((CacheInterceptor) bean, beans);
        }
        if (bean instanceof AbstractPointcutAdvisor advisor && isSchedulerLock(advisor)) {
            // Like any lock, it must be held until the commit. By default, it would be just inside the scope.
            advisor.setOrder(Math.min(advisor.getOrder(), GlobalTransactionInterceptor.ORDER - 1));
        }
        if (DataSources.HAS_DYNAMIC_DATASOURCE && bean instanceof PointcutAdvisor advisor) {
            return DynamicTransactions.adapt(advisor);
        }
        if (bean instanceof TransactionAspectSupport aspect) RollbackRules.install(aspect);
        if (bean instanceof DataSourceTransactionManager manager) {
            return intercept(manager, dataSources.registeredPools(manager.getDataSource(), name), () -> false);
        }
        if (HibernateSupport.IS_PRESENT && HibernateSupport.manages(bean)) {
            return interceptJpa((AbstractPlatformTransactionManager) bean, name);
        }
        if (ExecutorProxy.isNeededFor(bean)) return ExecutorProxy.wrap(bean);
        return HAS_POOL_METADATA ? PoolMetrics.adapt(bean) : bean;
    }

    private static boolean isSchedulerLock(PointcutAdvisor advisor) {
        return advisor.getClass().getName().startsWith("net.javacrumbs.shedlock.");
    }

    private Object interceptJpa(AbstractPlatformTransactionManager manager, String name) {
        List<RegisteredPool> pools = dataSources.registeredPools(HibernateSupport.dataSource(manager), name);
        if (pools.isEmpty()) return intercept(manager, pools, () -> false);
        HibernateSupport.checkVersion();
        EntityTracker.install(HibernateSupport.sessionFactory(manager));
        boolean isCached = HibernateSupport.hasCache(manager);
        hasCache |= isCached;
        // The application may add its listeners later.
        return intercept(manager, pools, () -> isCached || HibernateSupport.hasPostCommitListeners(manager));
    }

    private Object intercept(
            AbstractPlatformTransactionManager manager, List<RegisteredPool> pools, BooleanSupplier actsOnCommit) {
        // The manager's methods are final, so this proxy has only its interfaces.
        ProxyFactory proxy = new ProxyFactory(manager);
        proxy.addAdvice(new LocalTransactions(manager, pools, actsOnCommit));
        return ManagerProxy.wrap(
                manager, (PlatformTransactionManager) proxy.getProxy(getClass().getClassLoader()));
    }
}
