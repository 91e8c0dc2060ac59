package example.synod.testing;

import example.synod.StandIn;
import java.util.List;
import org.springframework.beans.factory.support.BeanDefinitionRegistry;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.context.ConfigurableApplicationContext;
import org.springframework.test.context.ContextConfigurationAttributes;
import org.springframework.test.context.ContextCustomizer;
import org.springframework.test.context.ContextCustomizerFactory;
import org.springframework.test.context.MergedContextConfiguration;

/**
 * Adds {@link SpringTransactions} to each test context that starts in test mode. It does not turn that mode on. As a
 * record, it is equal to all others, so Spring still shares contexts between test classes.
 */
record AdapterCustomizer() implements ContextCustomizerFactory, ContextCustomizer {
    @Override
    public ContextCustomizer createContextCustomizer(Class<?> type, List<ContextConfigurationAttributes> attributes) {
        return this;
    }

    @Override
    public void customizeContext(ConfigurableApplicationContext context, MergedContextConfiguration configuration) {
        if (StandIn.current() == null || !TestStandIn.HAS_SPRING) return;
        var registry = (BeanDefinitionRegistry) context.getBeanFactory();
        registry.registerBeanDefinition("synodTestAdapter", new RootBeanDefinition(SpringTransactions.Installer.class));
    }
}
