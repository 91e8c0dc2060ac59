package example.synod.spring;

import com.baomidou.dynamic.datasource.annotation.DSTransactional;
import com.baomidou.dynamic.datasource.aop.DynamicDataSourceAnnotationAdvisor;
import com.baomidou.dynamic.datasource.aop.DynamicLocalTransactionInterceptor;
import com.baomidou.dynamic.datasource.tx.TransactionContext;
import example.synod.Scope;
import example.synod.UsageException;
import java.lang.reflect.Method;
import java.util.stream.Stream;
import org.aopalliance.intercept.MethodInterceptor;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.Advisor;
import org.springframework.aop.PointcutAdvisor;
import org.springframework.aop.support.AopUtils;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.core.annotation.AnnotatedElementUtils;

/**
 * Makes a {@code @DSTransactional} method a part of the open scope, which spans all its databases already. Without a
 * scope, the interceptor of dynamic-datasource runs as before.
 */
record DynamicTransactions(MethodInterceptor original) implements MethodInterceptor {
    /** Returns the replacement for the advisor of {@code @DSTransactional}, and any other advisor as it is. */
    static Advisor adapt(PointcutAdvisor advisor) {
        // Other advisors may create their advice on demand, which would be too early here.
        if (!(advisor instanceof DynamicDataSourceAnnotationAdvisor own)) return advisor;
        if (!(own.getAdvice() instanceof DynamicLocalTransactionInterceptor original)) return advisor;
        var replacement = new DefaultPointcutAdvisor(own.getPointcut(), new DynamicTransactions(original));
        replacement.setOrder(own.getOrder());
        return replacement;
    }

    /** Throws if the thread has a transaction of dynamic-datasource, which would keep the scope's connections. */
    static void requireNone() {
        if (TransactionContext.getXID() != null) {
            throw new UsageException("a global transaction cannot begin inside @DSTransactional; "
                    + "add @SynodTransactional to the outermost such method");
        }
    }

    @Override
    public Object invoke(MethodInvocation invocation) throws Throwable {
        Scope scope = Scope.current();
        if (scope == null) return original.invoke(invocation);

        DSTransactional annotation = annotationOf(invocation);
        boolean participates = switch (annotation.propagation()) {
            case REQUIRED, SUPPORTS, MANDATORY -> true;
            default -> false;
        };
        if (!participates) {
            throw scope.reject("Synod does not support @DSTransactional with " + annotation.propagation()
                    + " in a global transaction; use @Transactional, or Synod.outside for work that must commit alone");
        }
        try {
            return invocation.proceed();
        } catch (Throwable error) {
            if (Stream.of(annotation.noRollbackFor()).noneMatch(type -> type.isInstance(error))) scope.fail(error);
            throw error;
        }
    }

    private static DSTransactional annotationOf(MethodInvocation invocation) {
        Class<?> type = AopUtils.getTargetClass(invocation.getThis());
        Method method = AopUtils.getMostSpecificMethod(invocation.getMethod(), type);
        DSTransactional own = AnnotatedElementUtils.findMergedAnnotation(method, DSTransactional.class);
        return own != null ? own : AnnotatedElementUtils.findMergedAnnotation(type, DSTransactional.class);
    }
}
