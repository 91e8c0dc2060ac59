package example.synod.spring;

import example.synod.Step;
import example.synod.Synod;
import example.synod.SynodException;
import example.synod.UsageException;
import io.micrometer.observation.ObservationRegistry;
import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;
import javax.sql.DataSource;
import org.springframework.aop.Advisor;
import org.springframework.aop.config.AopConfigUtils;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.ConfigurableListableBeanFactory;
import org.springframework.beans.factory.support.BeanDefinitionRegistryPostProcessor;
import org.springframework.boot.LazyInitializationExcludeFilter;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnClass;
import org.springframework.boot.autoconfigure.condition.ConditionalOnMissingBean;
import org.springframework.boot.autoconfigure.condition.ConditionalOnSingleCandidate;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.boot.context.properties.EnableConfigurationProperties;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.boot.flyway.autoconfigure.FlywayConfigurationCustomizer;
import org.springframework.boot.health.autoconfigure.contributor.ConditionalOnEnabledHealthIndicator;
import org.springframework.boot.health.contributor.Health;
import org.springframework.boot.health.contributor.HealthIndicator;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.boot.web.context.reactive.ReactiveWebApplicationContext;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Role;
import org.springframework.core.Ordered;
import org.springframework.core.env.Environment;
import org.springframework.jdbc.UncategorizedSQLException;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.servlet.handler.MappedInterceptor;
import tools.jackson.databind.json.JsonMapper;

/** Connects to the agent, enlists every data source, and implements the annotations of this package. */
@AutoConfiguration(afterName = "org.springframework.boot.jdbc.autoconfigure.DataSourceAutoConfiguration")
@EnableConfigurationProperties(SynodProperties.class)
public final class SynodAutoConfiguration {
    @Bean
    static EnlistingPostProcessor synodPostProcessor(ConfigurableListableBeanFactory beans, Environment environment) {
        return new EnlistingPostProcessor(beans, new DataSources(beans, bind(environment)));
    }

    /** Without it, the annotation would be ignored silently. */
    @Bean
    static BeanDefinitionRegistryPostProcessor synodProxies() {
        return AopConfigUtils::registerAutoProxyCreatorIfNecessary;
    }

    @Bean
    @Role(BeanDefinition.ROLE_INFRASTRUCTURE)
    static Advisor synodAdvisor(BeanFactory beans, Environment environment) {
        Duration deadline = Binder.get(environment)
                .bind("spring.transaction.default-timeout", String.class)
                .map(timeout -> DurationStyle.detectAndParse(timeout, ChronoUnit.SECONDS)
                        .plus(GlobalTransactionInterceptor.TIMEOUT_GRACE))
                .orElse(bind(environment).deadline());
        var pointcut = new AnnotationMatchingPointcut(null, SynodTransactional.class, true);
        var advisor = new DefaultPointcutAdvisor(pointcut, new GlobalTransactionInterceptor(beans, deadline));
        advisor.setOrder(Ordered.LOWEST_PRECEDENCE - 1);
        return advisor;
    }

    @Bean
    static GuardedListenerFactory synodListenerFactory() {
        return new GuardedListenerFactory();
    }

    /** Confirms and cancels must run even if no request comes. */
    @Bean
    static LazyInitializationExcludeFilter synodEagerSteps() {
        return LazyInitializationExcludeFilter.forBeanTypes(Step.Runner.class);
    }

    /** The bean does not exist yet when post-processors are created. */
    private static SynodProperties bind(Environment environment) {
        return Binder.get(environment).bindOrCreate("synod", SynodProperties.class);
    }

    /** Follows a bundle that Spring reloads. */
    private static Supplier<SSLContext> tls(SslBundles bundles, String name) {
        var current = new AtomicReference<>(bundles.getBundle(name).createSslContext());
        bundles.addBundleUpdateHandler(name, bundle -> current.set(bundle.createSslContext()));
        return current::get;
    }

    @Bean
    Synod synod(
            SynodProperties properties,
            ObjectProvider<SslBundles> bundles,
            ObjectProvider<JsonMapper> json,
            ObjectProvider<ObservationRegistry> registry) {
        return Synod.builder()
                .agent(properties.agent())
                .tls(properties.sslBundle() == null ? null : tls(bundles.getObject(), properties.sslBundle()))
                .schema(properties.schema())
                .json(json.getIfUnique(JsonMapper::shared))
                .framework(new SpringFramework())
                .listener(new SpringScopeListener(
                        SingletonSupplier.of(() -> registry.getIfUnique(() -> ObservationRegistry.NOOP))))
                .build();
    }

    @Bean
    SynodLifecycle synodLifecycle(
            ConfigurableApplicationContext context, Synod synod, ObjectProvider<JsonMapper> json) {
        if (context instanceof ReactiveWebApplicationContext) {
            throw new UsageException(
                    "Synod does not support WebFlux, because a transaction belongs to one thread; use Spring MVC");
        }
        return new SynodLifecycle(context.getBeanFactory(), synod, json.getIfUnique(JsonMapper::shared));
    }

    @Bean
    @ConditionalOnMissingBean
    @ConditionalOnSingleCandidate(DataSource.class)
    Outbox synodOutbox(Synod synod, DataSource dataSource) {
        return new Outbox(synod, dataSource);
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
    static class ServletConfiguration {
        @Bean
        ServletGuard synodServletGuard() {
            return new ServletGuard();
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
    @ConditionalOnClass(MappedInterceptor.class)
    static class WebConfiguration {
        @Bean
        JoinFilter synodJoinFilter(Synod synod) {
            return new JoinFilter(synod);
        }

        /** Every handler mapping finds this bean, also without Spring Boot's configuration of MVC. */
        @Bean
        MappedInterceptor synodJoinInterceptor(JoinFilter filter) {
            return new MappedInterceptor(null, filter);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(HealthIndicator.class)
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
    @ConditionalOnClass(FlywayConfigurationCustomizer.class)
    static class FlywayConfiguration {
        /**
         * On MySQL, the agent's tables are in the application's database, and Flyway rejects a first migration there.
         */
        @Bean
        FlywayConfigurationCustomizer synodFlywayCustomizer() {
            return flyway -> {
                try (Connection connection = flyway.getDataSource().getConnection()) {
                    if (connection.getMetaData().getDatabaseProductName().equals("PostgreSQL")
                            || flyway.getSchemas().length > 1) {
                        return;
                    }
                    String database =
                            flyway.getSchemas().length > 0 ? flyway.getSchemas()[0] : flyway.getDefaultSchema();
                    ResultSet tables = connection
                            .getMetaData()
                            .getTables(database == null ? connection.getCatalog() : database, null, "%", null);
                    while (tables.next()) if (!tables.getString("TABLE_NAME").startsWith("synod_")) return;
                    flyway.baselineOnMigrate(true).baselineVersion("0");
                } catch (SQLException error) {
                    throw new UncategorizedSQLException("listing the tables before Flyway's migration", null, error);
                }
            };
        }
    }
}
