package example.synod.spring;

import example.synod.StandIn;
import example.synod.Synod;
import example.synod.UsageException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.lang.reflect.ParameterizedType;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Flow;
import java.util.concurrent.Future;
import javax.sql.DataSource;
import org.apache.ibatis.session.SqlSessionFactory;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.core.KotlinDetector;
import org.springframework.core.ReactiveAdapterRegistry;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.core.annotation.MergedAnnotations;
import org.springframework.core.env.Environment;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.scheduling.annotation.Async;
import org.springframework.stereotype.Controller;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.ReactiveTransactionManager;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAttributeSource;
import org.springframework.util.ClassUtils;

/** Rejects the beans and annotations that cannot be made safe. */
record StartupChecks(ConfigurableListableBeanFactory beans) {
    static final String MONITOR_REMEDY = "remove the modifier, and lock the row with SELECT ... FOR UPDATE"
            + "; see https://synod.example/blob/main/coordinator/docs/develop/java/mistakes.md#protecting-a-row-with-synchronized";

    private static final List<Class<?>> ASYNCHRONOUS_RESULTS =
            List.of(Future.class, CompletionStage.class, Callable.class);

    private static final String HTTP_SERVICE_REGISTRY =
            "org.springframework.web.service.registry.HttpServiceProxyRegistry";
    private static final String HTTP_SERVICE_CIRCUIT_BREAKER =
            "org.springframework.cloud.client.circuitbreaker.httpservice.CircuitBreakerRestClientHttpServiceGroupConfigurer";

    void checkBeans() {
        reject(
                !(beans.getBean(Synod.class).framework() instanceof SpringFramework),
                "a Synod bean that is unaware of Spring's transactions",
                "build it from the Synod.Builder that the starter provides as a bean");
        DataSources sources = beans.getBean(EnlistingPostProcessor.class).dataSources;
        beans.getBeansOfType(DataSource.class).forEach((name, source) -> sources.registeredPools(source, name));
        beans.getBeansOfType(JdbcTemplate.class).forEach((name, template) -> {
            if (template.getDataSource() != null) sources.registeredPools(template.getDataSource(), name);
        });
        reject(
                beans.getBeanNamesForType(ReactiveTransactionManager.class).length > 0,
                "reactive transactions (R2DBC)",
                "use JDBC");
        for (PlatformTransactionManager manager :
                beans.getBeansOfType(PlatformTransactionManager.class).values()) {
            reject(manager.getClass().getName().contains("Jta"), "JTA", "remove its transaction manager");
        }
        reject(
                hasBean(HTTP_SERVICE_REGISTRY) && hasBean(HTTP_SERVICE_CIRCUIT_BREAKER),
                "Spring Cloud's circuit breaker for @ImportHttpServices, which sends requests without their transaction",
                "set spring.cloud.circuitbreaker.http-services.enabled=false");
        reject(
                beans.getBean(Environment.class).getProperty("feign.sentinel.enabled", Boolean.class, false),
                "Sentinel's builder for Feign, whose fallback would let a transaction commit without a blocked call",
                "replace feign.sentinel.enabled with spring.cloud.openfeign.circuitbreaker.enabled");
        if (ClassUtils.isPresent(
                "org.apache.ibatis.session.SqlSessionFactory", getClass().getClassLoader())) {
            for (String name : beans.getBeanNamesForType(SqlSessionFactory.class)) checkMyBatis(name, sources);
        }
    }

    void checkMethod(String bean, Class<?> type, Method method) {
        if (DataSources.HAS_DYNAMIC_DATASOURCE
                && hasAnnotation(method, "com.baomidou.dynamic.datasource.annotation.DsTxEventListener")) {
            throw new UsageException("Synod does not support @DsTxEventListener on " + method
                    + ", which would miss the events of a global transaction; use @TransactionalEventListener");
        }
        boolean listens = AnnotatedElementUtils.hasAnnotation(method, SynodListener.class);
        boolean joins = AnnotatedElementUtils.hasAnnotation(method, SynodJoin.class);
        boolean initiates = AnnotatedElementUtils.hasAnnotation(method, SynodTransactional.class);
        if (!listens && !joins && !initiates) return;
        checkSynchronous(type, method, listens || joins);
        reject(
                Modifier.isSynchronized(method.getModifiers()),
                "the synchronized " + method + ", which would unlock before its commit",
                MONITOR_REMEDY);
        if (initiates) checkInitiator(bean, method);
        if (joins) checkCallee(type, method);
        if (listens) {
            reject(method.getParameterCount() != 1, "the listener " + method, "give it exactly one parameter");
            SynodListener listener = AnnotatedElementUtils.findMergedAnnotation(method, SynodListener.class);
            boolean takesList = method.getGenericParameterTypes()[0] instanceof ParameterizedType parameter
                    && parameter.getRawType() == List.class;
            reject(
                    listener.batch() && !takesList,
                    "the batch listener " + method,
                    "make its parameter a List<Message>, or a List of the type of the bodies");
            reject(
                    listener.batch() && listener.transactional(),
                    "a transactional batch listener, such as " + method,
                    "remove batch or transactional");
            reject(
                    initiates,
                    "@SynodTransactional on the listener " + method,
                    "replace it with @SynodListener(transactional = true)");
        }
    }

    private void checkMyBatis(String name, DataSources sources) {
        var configuration = beans.getBean(name, SqlSessionFactory.class).getConfiguration();
        reject(
                configuration.isCacheEnabled() && !configuration.getCacheNames().isEmpty(),
                "the second-level cache of MyBatis, which is filled before the commit",
                "set mybatis.configuration.cache-enabled=false, or the same under mybatis-plus");
        if (configuration.getEnvironment() != null) {
            sources.registeredPools(configuration.getEnvironment().getDataSource(), name);
        }
    }

    private static void checkSynchronous(Class<?> type, Method method, boolean isHandler) {
        Class<?> result = method.getReturnType();
        boolean returnsEarly = ASYNCHRONOUS_RESULTS.stream().anyMatch(known -> known.isAssignableFrom(result))
                || result.getPackageName().equals("org.springframework.web.context.request.async");
        boolean hasReactiveAdapter =
                !returnsEarly && ReactiveAdapterRegistry.getSharedInstance().getAdapter(result) != null;
        boolean isReactive = hasReactiveAdapter
                || Flow.Publisher.class.isAssignableFrom(result)
                || KotlinDetector.isSuspendingFunction(method);
        reject(isReactive, "reactive methods (WebFlux, Reactor, coroutines), such as " + method, "make it blocking");

        // With @Async, an initiator's whole transaction runs on the other thread, but a handler's scope stays behind.
        boolean isAsync = AnnotatedElementUtils.hasAnnotation(method, Async.class)
                || AnnotatedElementUtils.hasAnnotation(type, Async.class);
        boolean outlivesScope = isAsync ? isHandler : returnsEarly;
        reject(outlivesScope, "the asynchronous method " + method, "finish its work before it returns");
    }

    private void checkInitiator(String bean, Method method) {
        boolean isOverridable = (method.getModifiers() & (Modifier.PRIVATE | Modifier.FINAL | Modifier.STATIC)) == 0;
        reject(!isOverridable, "@SynodTransactional on the private, final or static " + method, "remove the modifier");
        Object instance = beans.containsSingleton(bean) ? beans.getBean(bean) : null;
        boolean lacksProxy = instance != null && !AopUtils.isAopProxy(instance) && !StandIn.passesThrough(instance);
        reject(
                lacksProxy || hasAnnotation(method, "jakarta.annotation.PostConstruct"),
                "@SynodTransactional on " + method + ", which is called without a proxy",
                "move it to an ordinary method of a bean that no post-processor depends on");
    }

    private void checkCallee(Class<?> type, Method method) {
        reject(
                beans.getBean(EnlistingPostProcessor.class).hasCache,
                "Hibernate's second-level or query cache in a service that joins, as " + method + " does",
                "turn the cache off, since it would keep aborted or stale values");
        boolean isMapped = hasAnnotation(method, "org.springframework.web.bind.annotation.RequestMapping")
                || hasAnnotation(method, "org.springframework.web.service.annotation.HttpExchange");
        boolean isRoute = isMapped && AnnotatedElementUtils.hasAnnotation(type, Controller.class);
        reject(!isRoute, "@SynodJoin on " + method + ", which is not a route", "move it to the controller's method");
        for (TransactionAttributeSource source : beans.getBeanProvider(TransactionAttributeSource.class)) {
            TransactionAttribute attribute = source.getTransactionAttribute(method, type);
            reject(
                    attribute != null && LocalTransactions.suspends(attribute),
                    "REQUIRES_NEW or NOT_SUPPORTED on " + method + ", which would leave the transaction that it joins",
                    "use the default propagation");
        }
    }

    /** Finds a bean whose type is in an optional dependency. */
    private boolean hasBean(String typeName) {
        ClassLoader loader = beans.getBeanClassLoader();
        return ClassUtils.isPresent(typeName, loader)
                && beans.getBeanNamesForType(ClassUtils.resolveClassName(typeName, loader)).length > 0;
    }

    /** Finds an annotation of an optional dependency. */
    private static boolean hasAnnotation(Method method, String name) {
        return MergedAnnotations.from(method, MergedAnnotations.SearchStrategy.TYPE_HIERARCHY)
                .isPresent(name);
    }

    private static void reject(boolean isUsed, String feature, String remedy) {
        if (isUsed) throw new UsageException("Synod does not support " + feature + "; " + remedy);
    }
}
