package example.synod.testing;

import example.synod.spring.SynodAutoConfiguration;
import java.lang.annotation.Documented;
import java.lang.annotation.ElementType;
import java.lang.annotation.Inherited;
import java.lang.annotation.Retention;
import java.lang.annotation.RetentionPolicy;
import java.lang.annotation.Target;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.parallel.Isolated;
import org.springframework.boot.autoconfigure.ImportAutoConfiguration;

/**
 * Runs a Spring Boot test in {@link TestMode}, which its methods can take as a parameter. In a {@code @Transactional}
 * test, each scope is a savepoint in the test's transaction. A slice such as {@code @DataJpaTest} or
 * {@code @WebMvcTest} also gets the starter's beans.
 */
@Target(ElementType.TYPE)
@Retention(RetentionPolicy.RUNTIME)
@Documented
@Inherited
@Isolated
@ExtendWith(TestModeExtension.class)
@ImportAutoConfiguration(SynodAutoConfiguration.class)
public @interface SynodTestMode {}
