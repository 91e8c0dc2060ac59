package example.synod.spring;

import example.synod.RetryableException;
import example.synod.Scope;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.UsageException;
import java.lang.reflect.Method;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.annotation.BeanFactoryAnnotationUtils;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.dao.DataAccessException;
import org.springframework.expression.Expression;
import org.springframework.expression.spel.standard.SpelExpressionParser;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAttributeSource;
import org.springframework.transaction.support.DefaultTransactionDefinition;
import org.springframework.util.ClassUtils;
import org.springframework.util.StringUtils;
import org.springframework.util.function.SingletonSupplier;

/** Implements {@link SynodTransactional}, just outside Spring's own interceptor. */
final class GlobalTransactionInterceptor implements MethodInterceptor {
    /** Lets Spring report a method's own timeout, which it rounds up to seconds. */
    static final Duration TIMEOUT_GRACE = Duration.ofSeconds(2);

    private final BeanFactory beans;
    private final SingletonSupplier<Synod> synod;
    private final SingletonSupplier<TransactionAttributeSource> attributes;
    private final Duration deadline;
    private final Map<String, Expression> expressions = new ConcurrentHashMap<>();

    GlobalTransactionInterceptor(BeanFactory beans, Duration deadline) {
        this.beans = beans;
        this.synod = SingletonSupplier.of(() -> beans.getBean(Synod.class));
        this.attributes = SingletonSupplier.of(() ->
                beans.getBeanProvider(TransactionAttributeSource.class).getIfUnique(() -> (method, type) -> null));
        this.deadline = deadline;
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        Class<?> type = AopUtils.getTargetClass(invocation.getThis());
        Method method = AopUtils.getMostSpecificMethod(invocation.getMethod(), type);
        TransactionAttribute attribute = attributes.obtain().getTransactionAttribute(invocation.getMethod(), type);
        if (attribute != null && attribute.getPropagationBehavior() == TransactionDefinition.PROPAGATION_REQUIRES_NEW) {
            PlatformTransactionManager manager = StringUtils.hasText(attribute.getQualifier())
                    ? BeanFactoryAnnotationUtils.qualifiedBeanOfType(
                            beans, PlatformTransactionManager.class, attribute.getQualifier())
                    : beans.getBean(PlatformTransactionManager.class);
            TransactionStatus outside = manager.getTransaction(
                    new DefaultTransactionDefinition(TransactionDefinition.PROPAGATION_NOT_SUPPORTED));
            try {
                return initiate(invocation, method, type, attribute);
            } finally {
                manager.commit(outside);
            }
        }
        if (Scope.current() == null) return initiate(invocation, method, type, attribute);
        // The method's own rules decide whether its exception rolls back.
        return attribute != null && Transaction.current().isPresent()
                ? invocation.proceed()
                : synod.obtain().transaction(invocation::proceed);
    }

    private Object initiate(MethodInvocation invocation, Method method, Class<?> type, TransactionAttribute attribute)
            throws Throwable {
        SynodTransactional annotation = AnnotatedElementUtils.findMergedAnnotation(method, SynodTransactional.class);
        boolean hasTimeout = attribute != null && attribute.getTimeout() >= 0;
        int maxAttempts =
                annotation.maxAttempts() > 1 && !HibernateSupport.hasManagedEntities() ? annotation.maxAttempts() : 1;
        Duration limit = hasTimeout ? TIMEOUT_GRACE.plusSeconds(attribute.getTimeout()) : deadline;
        var options = new TransactionOptions(Map.of(), limit, maxAttempts);
        for (String label : annotation.labels()) {
            String[] parts = label.split("=", 2);
            if (parts.length < 2) throw new UsageException("the label '" + label + "' must be NAME=EXPRESSION");
            var context = new MethodBasedEvaluationContext(
                    null, method, invocation.getArguments(), new DefaultParameterNameDiscoverer());
            options = options.withLabel(
                    parts[0].trim(),
                    expressions
                            .computeIfAbsent(parts[1], new SpelExpressionParser()::parseExpression)
                            .getValue(context));
        }
        try {
            return synod.obtain().transaction(options, () -> {
                var outermost = new LocalTransactions.Outermost(ClassUtils.getQualifiedMethodName(method, type));
                Object value = outermost.run(((ProxyMethodInvocation) invocation).invocableClone()::proceed);
                if (outermost.hasRolledBack) throw new RequestedRollback(value);
                return value;
            });
        } catch (RuntimeException error) {
            if (error instanceof RequestedRollback rollback) return rollback.value;
            if (error.getCause() instanceof RequestedRollback rollback) return rollback.value;
            // Existing code catches Spring's exception for a deadlock.
            throw error instanceof RetryableException && error.getCause() instanceof DataAccessException own
                    ? own
                    : error;
        }
    }

    /** After {@code setRollbackOnly}, the method returns its value. */
    private static final class RequestedRollback extends RuntimeException {
        final transient Object value;

        RequestedRollback(Object value) {
            super("the method has set its transaction to rollback-only", null, false, false);
            this.value = value;
        }
    }
}
