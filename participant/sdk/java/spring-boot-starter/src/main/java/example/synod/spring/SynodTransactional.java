package example.synod.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a method's transaction global. Keep its {@code @Transactional}, whose propagation, rollback rules, isolation and timeout
 * still apply. Inside another global transaction, the method becomes part of that one, unless it {@code REQUIRES_NEW}.
 *
 * <p>Any exception of Synod but {@link example.synod.InDoubtException} means that the transaction has no effect.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface SynodTransactional {
    /**
     * How often the method may run after conflicts and outages. It must then create or load its entities itself, because
     * those of a failed attempt keep their ids and versions.
     */
    int maxAttempts() default 1;

    /** Let an operator find the transaction. Each is a name and a SpEL expression, as in {@code "order=#order.id"}. */
    String[] labels() default {};
}
