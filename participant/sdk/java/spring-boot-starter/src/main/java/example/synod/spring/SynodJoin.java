package example.synod.spring;

import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;

/**
 * Makes a controller's method part of its caller's transaction. An exception, or any status but 2xx, rolls it back. The response
 * is held until the service has voted. The outcome is not known by then, so after-commit listeners are rejected: publish a message.
 *
 * <p>Other requests get 400. Do not expose the route to the public: the transaction context is not authenticated.
 */
@Documented
@Retention(RetentionPolicy.RUNTIME)
@Target(ElementType.METHOD)
public @interface SynodJoin {}
