package example.synod.spring;

import com.fasterxml.jackson.databind.ObjectMapper;
import example.synod.ScopeListener;
import example.synod.Step;
import example.synod.Synod;
import example.synod.UsageException;
import example.synod.feign.SynodCapability;
import example.synod.json.Jackson2Codec;
import example.synod.json.Jackson3Codec;
import example.synod.json.JsonCodec;
import io.micrometer.observation.ObservationRegistry;
import jakarta.servlet.ServletContext;
import java.time.Duration;
import java.time.temporal.ChronoUnit;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import javax.sql.DataSource;
import org.apache.catalina.Valve;
import org.springframework.aop.Advisor;
import org.springframework.aop.config.AopConfigUtils;
import org.springframework.aop.support.DefaultPointcutAdvisor;
import org.springframework.aop.support.annotation.AnnotationMatchingPointcut;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.beans.factory.SmartInitializingSingleton;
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
import org.springframework.boot.ssl.SslBundles;
import org.springframework.cloud.openfeign.FeignBuilderCustomizer;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Conditional;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.context.annotation.Role;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;
import org.springframework.util.function.SingletonSupplier;
import org.springframework.web.servlet.handler.MappedInterceptor;
import org.springframework.web.servlet.mvc.method.annotation.RequestMappingHandlerMapping;
import tools.jackson.databind.json.JsonMapper;

/**
 * Connects to the agent, enlists every data source, and implements the annotations of this package.
 *
 * <p>The beans that guard atomicity cannot be replaced; the others back off. With {@code synod.enabled=false}, data
 * sources and transaction managers stay as they are, and the annotations fail when they are used.
 */
@AutoConfiguration(
        afterName = {
            "org.springframework.boot.autoconfigure.jdbc.DataSourceAutoConfiguration",
            "org.springframework.boot.jdbc.autoconfigure.DataSourceAutoConfiguration"
        })
@Import({Boot3Configuration.class, Boot4Configuration.class})
@EnableConfigurationProperties(SynodProperties.class)
public final class SynodAutoConfiguration {
    @Bean
    @Conditional(EnabledCondition.class)
    static EnlistingPostProcessor synodPostProcessor(ConfigurableListableBeanFactory beans, Environment environment) {
        return new EnlistingPostProcessor(beans, new DataSources(beans, SynodProperties.of(environment)));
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
                .orElse(SynodProperties.of(environment).deadline());
        var pointcut = new AnnotationMatchingPointcut(null, SynodTransactional.class, true);
        var advisor = new DefaultPointcutAdvisor(pointcut, new GlobalTransactionInterceptor(beans, deadline));
        advisor.setOrder(GlobalTransactionInterceptor.ORDER);
        return advisor;
    }

    @Bean
    @Conditional(EnabledCondition.class)
    static GuardedListenerFactory synodListenerFactory() {
        return new GuardedListenerFactory();
    }

    /** Confirms and cancels must run even if no request comes. */
    @Bean
    static LazyInitializationExcludeFilter synodEagerSteps() {
        return LazyInitializationExcludeFilter.forBeanTypes(Step.Runner.class);
    }

    /** Follows a bundle that Spring reloads. */
    private static Supplier<SSLContext> tls(SslBundles bundles, String name) {
        var current = new AtomicReference<>(bundles.getBundle(name).createSslContext());
        bundles.addBundleUpdateHandler(name, bundle -> current.set(bundle.createSslContext()));
        return current::get;
    }

    @Bean
    @ConditionalOnMissingBean
    JsonCodec synodJsonCodec(BeanFactory beans) {
        ClassLoader loader = getClass().getClassLoader();
        if (ClassUtils.isPresent("tools.jackson.databind.json.JsonMapper", loader)) {
            JsonMapper mapper = beans.getBeanProvider(JsonMapper.class).getIfUnique();
            if (mapper != null) return new Jackson3Codec(mapper);
        }
        if (ClassUtils.isPresent("com.fasterxml.jackson.databind.ObjectMapper", loader)) {
            ObjectMapper mapper = beans.getBeanProvider(ObjectMapper.class).getIfUnique();
            // The mappers for XML and YAML have this type too.
            if (mapper != null && "JSON".equals(mapper.getFactory().getFormatName())) return new Jackson2Codec(mapper);
        }
        return JsonCodec.standard();
    }

    @Bean
    @ConditionalOnMissingBean
    ScopeListener synodScopeListener(ObjectProvider<ObservationRegistry> registry) {
        return new SpringScopeListener(
                SingletonSupplier.of(() -> registry.getIfUnique(() -> ObservationRegistry.NOOP)));
    }

    /** An application that declares its own {@link Synod} starts from this. */
    @Bean
    Synod.Builder synodBuilder(
            SynodProperties properties,
            Environment environment,
            ObjectProvider<SslBundles> bundles,
            JsonCodec json,
            ScopeListener listener) {
        if (!properties.enabled()) return Synod.builder().disabledBy("synod.enabled=false");
        Synod.Builder builder = Synod.builder();
        // Otherwise the builder's default applies, which also finds a variable whose name has a byte order mark.
        if (environment.containsProperty("synod.agent")) builder.agent(properties.agent());
        return builder.tls(properties.sslBundle() == null ? null : tls(bundles.getObject(), properties.sslBundle()))
                .schema(properties.schema())
                .json(json)
                .framework(new SpringFramework())
                .listener(listener);
    }

    @Bean
    @ConditionalOnMissingBean
    Synod synod(Synod.Builder builder) {
        return builder.build();
    }

    @Bean
    @Conditional(EnabledCondition.class)
    SynodLifecycle synodLifecycle(ConfigurableApplicationContext context, Synod synod, JsonCodec json) {
        // The interface's package depends on the version of Spring Boot.
        boolean isReactive = Stream.of(ClassUtils.getAllInterfaces(context))
                .anyMatch(type -> type.getSimpleName().endsWith("ReactiveWebApplicationContext"));
        if (isReactive) {
            throw new UsageException(
                    "Synod does not support WebFlux, because a transaction belongs to one thread; use Spring MVC");
        }
        return new SynodLifecycle(context.getBeanFactory(), synod, json);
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

        @Bean
        @ConditionalOnMissingBean(name = "synodStatusResolver")
        StatusResolver synodStatusResolver() {
            return new StatusResolver();
        }

        /** Every handler mapping finds this bean, also without Spring Boot's configuration of MVC. */
        @Bean
        MappedInterceptor synodJoinInterceptor(JoinFilter filter) {
            return new MappedInterceptor(null, filter);
        }
    }

    @Configuration(proxyBeanMethods = false)
    @Conditional(EnabledCondition.class)
    @ConditionalOnWebApplication(type = ConditionalOnWebApplication.Type.SERVLET)
    @ConditionalOnClass({RequestMappingHandlerMapping.class, Valve.class})
    static class TomcatConfiguration {
        /** A service without a route that joins gets no calls, so its Tomcat stays as it is. */
        @Bean
        SmartInitializingSingleton synodCallThreads(
                ObjectProvider<RequestMappingHandlerMapping> mappings, ObjectProvider<ServletContext> servletContext) {
            return () -> {
                boolean getsCalls = mappings.stream()
                        .flatMap(mapping -> mapping.getHandlerMethods().values().stream())
                        .anyMatch(method -> method.hasMethodAnnotation(SynodJoin.class));
                if (getsCalls) servletContext.ifAvailable(CallThreadsValve::install);
            };
        }
    }

    @Configuration(proxyBeanMethods = false)
    @ConditionalOnClass(FeignBuilderCustomizer.class)
    static class FeignConfiguration {
        /** Unlike a bean of the capability, this also reaches a client that does not inherit the configuration. */
        @Bean
        @ConditionalOnMissingBean(value = SynodCapability.class, name = "synodFeignCustomizer")
        FeignBuilderCustomizer synodFeignCustomizer(SynodProperties properties) {
            return builder -> builder.addCapability(new SynodCapability(properties.localFeignClients()));
        }
    }
}
