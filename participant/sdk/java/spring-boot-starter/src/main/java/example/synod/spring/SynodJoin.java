package example.synod.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a controller's method part of its caller's transaction. An exception, a missing response or any status but 2xx
 * rolls it back. The response is held until the service has voted. The outcome is not known by then, so after-commit
 * listeners are rejected: publish a message.
 *
 * <p>A request without a transaction gets 400, as does one with a transaction on any other route. Do not expose the
 * route to the public: the transaction context is not authenticated.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface SynodJoin {}
