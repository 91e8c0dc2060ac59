package example.synod.spring;

import example.synod.Scope;
import java.lang.reflect.Method;
import org.springframework.context.ApplicationEvent;
import org.springframework.context.ApplicationListener;
import org.springframework.transaction.annotation.RestrictedTransactionalEventListenerFactory;
import org.springframework.transaction.event.TransactionalApplicationListenerMethodAdapter;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Rejects the event of a transactional listener in a scope that has no local transaction. Spring would drop the event,
 * or with {@code fallbackExecution} deliver it before the outcome.
 */
final class GuardedListenerFactory extends RestrictedTransactionalEventListenerFactory {
    /** Precedes Spring's own factory. */
    @Override
    public int getOrder() {
        return super.getOrder() - 1;
    }

    @Override
    public ApplicationListener<?> createApplicationListener(String bean, Class<?> type, Method method) {
        // This validates the method's annotations.
        super.createApplicationListener(bean, type, method);
        return new TransactionalApplicationListenerMethodAdapter(bean, type, method) {
            @Override
            public void onApplicationEvent(ApplicationEvent event) {
                Scope scope = Scope.current();
                if (scope != null && !TransactionSynchronizationManager.isActualTransactionActive()) {
                    throw scope.reject(
                            "an event for " + getListenerId() + " was published without a local transaction, "
                                    + "so it cannot wait for the outcome; publish it in a @Transactional method");
                }
                super.onApplicationEvent(event);
            }
        };
    }
}
