package example.synod.spring;

import example.synod.Committed;
import example.synod.RetryableException;
import example.synod.Scope;
import example.synod.Synod;
import example.synod.Transaction;
import example.synod.TransactionOptions;
import example.synod.UsageException;
import java.lang.System.Logger.Level;
import java.lang.reflect.Method;
import java.time.Duration;
import java.util.Arrays;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.ProxyMethodInvocation;
import org.springframework.aop.support.AopUtils;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.annotation.BeanFactoryAnnotationUtils;
import org.springframework.context.expression.MethodBasedEvaluationContext;
import org.springframework.core.DefaultParameterNameDiscoverer;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.dao.CannotAcquireLockException;
import org.springframework.dao.TransientDataAccessException;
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
    static final int ORDER = Ordered.LOWEST_PRECEDENCE - 1;

    /** Lets Spring report a method's own timeout, which it rounds up to seconds. */
    static final Duration TIMEOUT_GRACE = Duration.ofSeconds(2);

    private static final System.Logger LOG = System.getLogger("synod");
    private static final Set<Integer> ACTUAL_TRANSACTIONS = Set.of(
            TransactionDefinition.PROPAGATION_REQUIRED,
            TransactionDefinition.PROPAGATION_MANDATORY,
            TransactionDefinition.PROPAGATION_NESTED);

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
        Scope scope = Scope.current();
        if (Transaction.current().isEmpty()) {
            throw scope.reject("a plain consumer or a barrier called the @SynodTransactional " + method
                    + "; declare the consumer with @SynodListener(transactional = true), "
                    + "or use Synod.outside to let it commit alone");
        }
        return participate(invocation, scope, attribute);
    }

    /** Runs the method as a part of the open transaction. */
    private static Object participate(MethodInvocation invocation, Scope scope, TransactionAttribute attribute)
            throws Throwable {
        // In an actual transaction, Spring rolls back or marks it. Otherwise nothing would undo the method's writes.
        boolean isUndoneBySpring =
                attribute != null && ACTUAL_TRANSACTIONS.contains(attribute.getPropagationBehavior());
        try {
            return invocation.proceed();
        } catch (Throwable error) {
            if (!isUndoneBySpring) scope.fail(error);
            throw error;
        }
    }

    private Object initiate(MethodInvocation invocation, Method method, Class<?> type, TransactionAttribute attribute)
            throws Throwable {
        String name = ClassUtils.getQualifiedMethodName(method, type);
        TransactionOptions options = options(method, invocation.getArguments(), attribute)
                .withName(type.getSimpleName() + "." + method.getName());
        var transaction = new AtomicReference<Transaction>();
        try {
            Committed<Object> result = synod.obtain().transaction(options, () -> {
                transaction.set(Transaction.current().orElseThrow());
                var outermost = new LocalTransactions.Outermost(name);
                Object value = outermost.run(((ProxyMethodInvocation) invocation).invocableClone()::proceed);
                if (outermost.hasRolledBack) throw new RequestedRollback(value);
                return value;
            });
            return result.value();
        } catch (RuntimeException error) {
            if (error instanceof RequestedRollback rollback) return rollback.value;
            if (error.getCause() instanceof RequestedRollback rollback) return rollback.value;
            // Spring takes the cancelled statement of a deadlock's victim for a query timeout.
            if (error instanceof RetryableException retryable && "deadlock".equals(retryable.reason())) {
                throw new CannotAcquireLockException(error.getMessage(), error);
            }
            // Existing code catches Spring's exception for a deadlock. Its other types would hide that a retry may
            // help.
            if (error instanceof RetryableException retryable
                    && error.getCause() instanceof TransientDataAccessException own) {
                // StatusResolver looks for this. The error itself would form a cycle with its cause.
                if (retryable.status() == 503) own.addSuppressed(new RetryableException(error.getMessage(), null));
                throw own;
            }
            throw error;
        } finally {
            // A method can also commit and then throw, with noRollbackFor or a failing hook.
            if (!options.skipVisibilityWait()) warnUnlessVisible(name, transaction.get());
        }
    }

    /** The transaction is null if it could not begin. */
    private static void warnUnlessVisible(String name, Transaction transaction) {
        if (transaction == null || transaction.outcome() != Transaction.Outcome.COMMITTED) return;
        if (transaction.visible()) return;
        LOG.log(
                Level.WARNING,
                "{0} has committed {1}, but its writes may not be readable yet",
                name,
                transaction.gtid());
    }

    private TransactionOptions options(Method method, Object[] arguments, TransactionAttribute attribute) {
        SynodTransactional annotation = AnnotatedElementUtils.findMergedAnnotation(method, SynodTransactional.class);
        boolean hasTimeout = attribute != null && attribute.getTimeout() >= 0;
        // An entity would bring the changes of one attempt into the next.
        boolean refusesRetry = annotation.maxAttempts() > 1 && HibernateSupport.holdsEntity(Arrays.asList(arguments));
        TransactionOptions options = TransactionOptions.DEFAULTS
                .withDeadline(hasTimeout ? TIMEOUT_GRACE.plusSeconds(attribute.getTimeout()) : deadline)
                .withSkipVisibilityWait(annotation.skipVisibilityWait())
                .withMaxAttempts(refusesRetry ? 1 : annotation.maxAttempts());
        for (String label : annotation.labels()) {
            String[] parts = label.split("=", 2);
            if (parts.length < 2) throw new UsageException("the label '" + label + "' must be NAME=EXPRESSION");
            var context =
                    new MethodBasedEvaluationContext(null, method, arguments, new DefaultParameterNameDiscoverer());
            Expression expression = expressions.computeIfAbsent(parts[1], new SpelExpressionParser()::parseExpression);
            options = options.withLabel(parts[0].trim(), expression.getValue(context));
        }
        return options;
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
