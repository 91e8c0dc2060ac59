package example.synod.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a method's transaction global. Keep its {@code @Transactional}, whose propagation, isolation and timeout still
 * apply. Inside another global transaction, the method becomes part of that one, unless it {@code REQUIRES_NEW}.
 *
 * <p>Every exception that the method's body throws aborts the transaction, also a checked one, unless
 * {@code noRollbackFor} names it. The caller can also get an exception after a commit, for example from a timeout around
 * the call. To know the {@linkplain example.synod.Transaction#outcome outcome}, have the method store
 * {@link example.synod.Transaction#current} where its caller can read it.
 *
 * <p>If the writes are not {@linkplain example.synod.Transaction#visible visible} when the method returns, a warning is
 * logged.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface SynodTransactional {
    /**
     * How often the method may run after conflicts and outages. A retry restores the databases, but not the program's
     * memory. So the method must load everything that it changes, and consume nothing from outside, such as a stream.
     * It runs only once if an argument is an entity, or if open-in-view holds entities.
     */
    int maxAttempts() default 1;

    /** Let an operator find the transaction. Each is a name and a SpEL expression, as in {@code "order=#order.id"}. */
    String[] labels() default {};

    /** Returns without waiting until the writes are visible, and logs no warning. The next read may miss them. */
    boolean skipVisibilityWait() default false;
}
