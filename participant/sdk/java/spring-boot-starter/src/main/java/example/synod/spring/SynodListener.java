package example.synod.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a bean's method the consumer of a topic. Its parameter is a {@link example.synod.Message}, or the type of the
 * JSON body. With {@link #batch}, it is a {@code List} of either.
 *
 * <p>What it writes to the data source takes effect exactly once, in order per key. After any exception that
 * {@code noRollbackFor} does not name, it rolls back, the message is retried, and in the end becomes a dead letter. See
 * also {@link example.synod.PermanentException}.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface SynodListener {
    /** The topic. */
    String value();

    /**
     * Whether the method applies a list of messages in one local transaction; see
     * {@link example.synod.Synod#consumeBatch}.
     */
    boolean batch() default false;

    /**
     * Whether the method is the initiator of a global transaction, so that it can make calls, run steps, take locks and use
     * any data source. The message then takes effect exactly once in all services. {@link #timeout} is that transaction's
     * deadline, and at most 300 s. It cannot be combined with {@link #batch}.
     */
    boolean transactional() default false;

    /** The name of the data source's bean, or its name in dynamic-datasource, unless it is the primary one. */
    String dataSource() default "";

    /** The number of messages or batches that this process handles at once. The pool needs one connection more. */
    int concurrency() default 4;

    /** How long the method may run before it fails, such as {@code 90s} or a placeholder. The default is 20 s. */
    String timeout() default "";
}
