package example.synod.spring;

import example.synod.Synod;
import example.synod.SynodException;
import org.flywaydb.core.Flyway;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.flyway.autoconfigure.FlywayConfigurationCustomizer;
import org.springframework.boot.health.autoconfigure.contributor.ConditionalOnEnabledHealthIndicator;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;

/** The beans whose types have moved between the generations of Spring Boot, as Spring Boot 4 names them. */
@Configuration(proxyBeanMethods = false)
@Conditional(EnabledCondition.class)
final class Boot4Configuration {
    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass({HealthIndicator.class, ConditionalOnEnabledHealthIndicator.class})
    static class HealthConfiguration {
        @Bean
        @ConditionalOnEnabledHealthIndicator("synod")
        @ConditionalOnMissingBean(name = "synodHealthIndicator")
        HealthIndicator synodHealthIndicator(Synod synod) {
            return () -> {
                try {
                    synod.ping();
                    return Health.up().build();
                } catch (SynodException error) {
                    return Health.down(error).build();
                }
            };
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass({Flyway.class, FlywayConfigurationCustomizer.class})
    static class FlywayConfiguration {
        @Bean
        @ConditionalOnMissingBean(name = "synodFlywayCustomizer")
        FlywayConfigurationCustomizer synodFlywayCustomizer() {
            return FlywayBaseline::configure;
        }
    }
}
