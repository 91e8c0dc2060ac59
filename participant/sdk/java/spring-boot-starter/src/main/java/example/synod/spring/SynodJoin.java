package example.synod.spring;

import example.synod.JoinMode;
import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a controller's method part of its caller's transaction. An exception, a missing response or any status but 2xx
 * rolls it back, and so does {@code setRollbackOnly}. The response is held until the service has voted. After-commit
 * listeners run later, on another thread.
 *
 * <p>By default, a request without a transaction gets 400, as does one with a transaction on any other route. Do not
 * expose the route to the public: the transaction context is not authenticated.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface SynodJoin {
    /** How the route joins. Without a transaction, a read-only route runs as if it had no annotation. */
    JoinMode value() default JoinMode.REQUIRED;
}
