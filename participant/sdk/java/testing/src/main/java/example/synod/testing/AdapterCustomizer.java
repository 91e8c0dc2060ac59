package example.synod.testing;

import example.synod.StandIn;
import java.util.List;
import java.util.stream.Stream;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.test.context.ContextConfigurationAttributes;
import org.springframework.test.context.ContextCustomizer;
import org.springframework.test.context.ContextCustomizerFactory;
import org.springframework.test.context.MergedContextConfiguration;
import org.springframework.test.context.TestContextAnnotationUtils;

/**
 * Adds {@link SpringTransactions} to each test context that starts in test mode. It does not turn that mode on.
 *
 * @param usesAgent part of the key of Spring's context cache, since a context that starts in test mode runs no workers
 */
record AdapterCustomizer(boolean usesAgent) implements ContextCustomizer {
    static final class Factory implements ContextCustomizerFactory {
        @Override
        public ContextCustomizer createContextCustomizer(
                Class<?> type, List<ContextConfigurationAttributes> attributes) {
            return new AdapterCustomizer(hasAgentField(type));
        }
    }

    /** Returns whether a test class has a {@code SynodExtension}. This uses its name, because JUnit may be absent. */
    static boolean hasAgentField(Class<?> type) {
        if (type == null) return false;
        return Stream.of(type.getDeclaredFields())
                        .anyMatch(field -> field.getType().getName().equals("example.synod.junit.SynodExtension"))
                || hasAgentField(type.getSuperclass())
                || (TestContextAnnotationUtils.searchEnclosingClass(type) && hasAgentField(type.getEnclosingClass()));
    }

    @Override
    public void customizeContext(ConfigurableApplicationContext context, MergedContextConfiguration configuration) {
        if (StandIn.current() == null || !TestStandIn.HAS_SPRING) return;
        var registry = (BeanDefinitionRegistry) context.getBeanFactory();
        registry.registerBeanDefinition("synodTestAdapter", new RootBeanDefinition(SpringTransactions.Installer.class));
    }
}
