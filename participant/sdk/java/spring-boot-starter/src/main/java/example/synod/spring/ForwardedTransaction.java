package example.synod.spring;

import example.synod.UsageException;
import java.lang.reflect.Constructor;
import java.lang.reflect.Field;
import java.util.Set;
import org.springframework.beans.BeanUtils;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;
import org.springframework.transaction.support.DefaultTransactionStatus;
import org.springframework.util.ReflectionUtils;

/**
 * Connects the status that a {@link ManagerProxy} returns, the <i>visible</i> one, to the intercepted manager's.
 *
 * <p>Spring creates the visible status in a private method, so this sets its fields. It poses as that status's suspended
 * resource, because resuming is the only step that every completion has.
 */
final class ForwardedTransaction {
    private static final Field TRANSACTION = fieldOf(DefaultTransactionStatus.class, "transaction");
    private static final Field NEW_TRANSACTION = fieldOf(DefaultTransactionStatus.class, "newTransaction");
    private static final Field NEW_SYNCHRONIZATION = fieldOf(DefaultTransactionStatus.class, "newSynchronization");
    private static final Field HOLDER = fieldOf(DefaultTransactionStatus.class, "suspendedResources");

    private static final Constructor<?> NEW_HOLDER = holderConstructor();
    private static final Field HELD_RESOURCE = fieldOf(NEW_HOLDER.getDeclaringClass(), "suspendedResources");

    private final PlatformTransactionManager manager;
    private final DefaultTransactionStatus visible;
    private final DefaultTransactionStatus real;
    private boolean hasCompleted;

    private ForwardedTransaction(
            PlatformTransactionManager manager, DefaultTransactionStatus visible, DefaultTransactionStatus real) {
        this.manager = manager;
        this.visible = visible;
        this.real = real;
    }

    static void begin(
            PlatformTransactionManager manager, DefaultTransactionStatus visible, TransactionDefinition definition) {
        var real = (DefaultTransactionStatus) manager.getTransaction(definition);
        // The proxy has suspended the thread's synchronizations, and the manager its transaction. The manager resumes
        // both.
        Object synchronizations = visible.getSuspendedResources();
        if (synchronizations != null) {
            ReflectionUtils.setField(HELD_RESOURCE, synchronizations, suspendedResourceOf(real));
            ReflectionUtils.setField(HOLDER, real, synchronizations);
        }
        var forwarded = new ForwardedTransaction(manager, visible, real);
        ReflectionUtils.setField(TRANSACTION, visible, real.hasTransaction() ? real.getTransaction() : null);
        ReflectionUtils.setField(NEW_TRANSACTION, visible, real.isNewTransaction());
        ReflectionUtils.setField(NEW_SYNCHRONIZATION, visible, false);
        ReflectionUtils.setField(HOLDER, visible, BeanUtils.instantiateClass(NEW_HOLDER, forwarded));
    }

    static ForwardedTransaction of(DefaultTransactionStatus visible) {
        return (ForwardedTransaction) suspendedResourceOf(visible);
    }

    void commit() {
        hasCompleted = true;
        try {
            manager.commit(real);
        } finally {
            // The proxy would otherwise consult a session that is closed.
            ReflectionUtils.setField(TRANSACTION, visible, null);
        }
    }

    /** Completes the transaction, unless {@link #commit} has. */
    void finish() {
        if (hasCompleted) return;
        if (visible.isLocalRollbackOnly()) real.setRollbackOnly();
        if (visible.isLocalRollbackOnly() && isInCommit()) manager.commit(real);
        else manager.rollback(real);
    }

    /** The commit of a status that is marked as rollback-only calls the same template methods as its rollback. */
    private static boolean isInCommit() {
        return StackWalker.getInstance()
                .walk(frames -> frames.filter(frame ->
                                frame.getClassName().equals(AbstractPlatformTransactionManager.class.getName()))
                        .map(StackWalker.StackFrame::getMethodName)
                        .filter(Set.of("commit", "rollback")::contains)
                        .findFirst()
                        .orElseThrow()
                        .equals("commit"));
    }

    private static Object suspendedResourceOf(DefaultTransactionStatus status) {
        Object holder = status.getSuspendedResources();
        return holder == null ? null : ReflectionUtils.getField(HELD_RESOURCE, holder);
    }

    private static Field fieldOf(Class<?> type, String name) {
        Field field = ReflectionUtils.findField(type, name);
        if (field == null) throw unsupportedVersion(type.getName() + "." + name);
        ReflectionUtils.makeAccessible(field);
        return field;
    }

    private static Constructor<?> holderConstructor() {
        String name = AbstractPlatformTransactionManager.class.getName() + "$SuspendedResourcesHolder";
        try {
            return ReflectionUtils.accessibleConstructor(Class.forName(name), Object.class);
        } catch (ReflectiveOperationException missing) {
            throw unsupportedVersion(name);
        }
    }

    private static UsageException unsupportedVersion(String member) {
        return new UsageException("Synod does not support this version of Spring, which lacks " + member
                + "; use Spring Framework 6.2 or 7");
    }
}
