package example.synod.spring;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.util.ArrayList;
import org.springframework.cglib.core.SpringNamingPolicy;
import org.springframework.cglib.proxy.Callback;
import org.springframework.cglib.proxy.Enhancer;
import org.springframework.cglib.proxy.Factory;
import org.springframework.cglib.proxy.MethodInterceptor;
import org.springframework.cglib.proxy.MethodProxy;
import org.springframework.objenesis.SpringObjenesis;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.util.ReflectionUtils;

/**
 * Gives the bean of an intercepted transaction manager the class of its original, so that it can be injected by that.
 *
 * <p>A subclass cannot override {@code getTransaction}, {@code commit} and {@code rollback}, which are final. So Spring's
 * own code runs in the proxy, with template methods that touch no resource. Three of them call the intercepted manager
 * instead, through a {@link ForwardedTransaction}.
 */
final class ManagerProxy implements MethodInterceptor {
    private final AbstractPlatformTransactionManager original;
    private final PlatformTransactionManager intercepted;

    private ManagerProxy(AbstractPlatformTransactionManager original, PlatformTransactionManager intercepted) {
        this.original = original;
        this.intercepted = intercepted;
    }

    static Object wrap(AbstractPlatformTransactionManager original, PlatformTransactionManager intercepted) {
        Class<?> type = original.getClass();
        if (Modifier.isFinal(type.getModifiers())) type = type.getSuperclass();
        Enhancer enhancer = new Enhancer();
        enhancer.setSuperclass(type);
        enhancer.setInterfaces(intercepted.getClass().getInterfaces());
        enhancer.setNamingPolicy(SpringNamingPolicy.INSTANCE);
        enhancer.setCallbackType(MethodInterceptor.class);
        Class<?> subclass = enhancer.createClass();
        var proxy = (AbstractPlatformTransactionManager) new SpringObjenesis().newInstance(subclass);

        ProxyFields.copy(original, proxy);
        // The original notifies its listeners.
        proxy.setTransactionExecutionListeners(new ArrayList<>());
        ((Factory) proxy).setCallbacks(new Callback[] {new ManagerProxy(original, intercepted)});
        return proxy;
    }

    @Override
    public Object intercept(Object proxy, Method method, Object[] arguments, MethodProxy inherited) throws Throwable {
        switch (method.getName()) {
            // This ends every path through `getTransaction`, unless that sets a savepoint itself.
            case "prepareSynchronization" -> {
                copySettings((AbstractPlatformTransactionManager) proxy);
                ForwardedTransaction.begin(
                        intercepted, (DefaultTransactionStatus) arguments[0], (TransactionDefinition) arguments[1]);
            }
            case "useSavepointForNestedTransaction" -> {
                return false;
            }
            // This begins every commit, unless the status is marked as rollback-only.
            case "prepareForCommit" ->
                ForwardedTransaction.of((DefaultTransactionStatus) arguments[0]).commit();
            case "shouldCommitOnGlobalRollbackOnly" -> {
                return true;
            }
            // This ends every commit and rollback.
            case "doResume" -> ((ForwardedTransaction) arguments[1]).finish();
            case "doBegin", "doSuspend", "doCommit", "doRollback", "doSetRollbackOnly", "doCleanupAfterCompletion" -> {}
            case "equals" -> {
                return proxy == arguments[0];
            }
            case "finalize" -> {}
            default -> {
                return forward(method, arguments);
            }
        }
        return null;
    }

    private Object forward(Method method, Object[] arguments) throws Throwable {
        ReflectionUtils.makeAccessible(method);
        try {
            return method.invoke(method.getDeclaringClass().isInstance(original) ? original : intercepted, arguments);
        } catch (InvocationTargetException error) {
            throw error.getCause();
        }
    }

    /** The setters of these are final too, so they change only the proxy. */
    private void copySettings(AbstractPlatformTransactionManager proxy) {
        original.setTransactionSynchronization(proxy.getTransactionSynchronization());
        original.setDefaultTimeout(proxy.getDefaultTimeout());
        original.setNestedTransactionAllowed(proxy.isNestedTransactionAllowed());
        original.setValidateExistingTransaction(proxy.isValidateExistingTransaction());
        original.setGlobalRollbackOnParticipationFailure(proxy.isGlobalRollbackOnParticipationFailure());
        original.setFailEarlyOnGlobalRollbackOnly(proxy.isFailEarlyOnGlobalRollbackOnly());
        original.setRollbackOnCommitFailure(proxy.isRollbackOnCommitFailure());
    }
}
