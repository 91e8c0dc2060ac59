package example.synod.spring;

import java.beans.PropertyEditorSupport;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Predicate;
import java.util.stream.Stream;
import org.springframework.beans.factory.config.BeanDefinition;
import org.springframework.beans.factory.config.DependencyDescriptor;
import org.springframework.beans.factory.support.DefaultListableBeanFactory;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.context.annotation.ContextAnnotationAutowireCandidateResolver;
import org.springframework.core.ResolvableType;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.AbstractPlatformTransactionManager;

/**
 * Serves code that asks for a transaction manager by its class. A manager's methods are final, so the bean that
 * {@link LocalTransactions} intercepts has only its interfaces. Such code gets the original, which works like a manager
 * that is not a bean: it takes part in an open local transaction, and its own commit in a scope is rejected.
 */
final class OriginalManagers extends ContextAnnotationAutowireCandidateResolver {
    private final DefaultListableBeanFactory beans;
    private final Map<String, PlatformTransactionManager> byName = new ConcurrentHashMap<>();
    private final Map<Object, PlatformTransactionManager> byProxy = new ConcurrentHashMap<>();

    OriginalManagers(DefaultListableBeanFactory beans) {
        this.beans = beans;
    }

    void install() {
        // An application's own resolver stays.
        if (beans.getAutowireCandidateResolver().getClass() == ContextAnnotationAutowireCandidateResolver.class) {
            beans.setAutowireCandidateResolver(this);
        }
        // Spring converts a bean that it has found by name, as for @Resource, if that lacks the required type.
        beans.addPropertyEditorRegistrar(registry ->
                registry.registerCustomEditor(AbstractPlatformTransactionManager.class, new PropertyEditorSupport() {
                    @Override
                    public void setValue(Object value) {
                        super.setValue(value != null && byProxy.containsKey(value) ? byProxy.get(value) : value);
                    }
                }));
    }

    void add(String name, PlatformTransactionManager original, Object proxy) {
        byProxy.put(proxy, original);
        if (byName.put(name, original) != null || !beans.containsBeanDefinition(name)) return;
        // With this, getBean finds the class. A lookup by interface prefers the proxy, which alone can be autowired.
        RootBeanDefinition definition = new RootBeanDefinition(original.getClass());
        definition.setInstanceSupplier(() -> original);
        definition.setAutowireCandidate(false);
        definition.setPrimary(isPrimary(name));
        definition.setSynthetic(true);
        definition.setRole(BeanDefinition.ROLE_INFRASTRUCTURE);
        beans.registerBeanDefinition(name + ".synodOriginal", definition);
    }

    /** Selects among the managers of the required class as Spring would: by qualifier, as the primary, or by name. */
    @Override
    public Object getSuggestedValue(DependencyDescriptor descriptor) {
        Object suggested = super.getSuggestedValue(descriptor);
        Class<?> type = descriptor.getDependencyType();
        if (suggested != null || !mayBeIntercepted(type)) return suggested;
        List<String> names = Stream.of(beans.getBeanNamesForType(PlatformTransactionManager.class))
                .filter(name -> !beans.isCurrentlyInCreation(name) && isCandidate(name, descriptor))
                .toList();
        Predicate<String> hasName = name -> name.equals(descriptor.getDependencyName());
        return Stream.<Predicate<String>>of(name -> names.size() == 1, this::isPrimary, hasName)
                .flatMap(rule -> names.stream().filter(rule))
                .findFirst()
                .map(byName::get)
                .orElse(null);
    }

    /** Spring Boot asks for a manager of JTA while it creates the others. */
    private static boolean mayBeIntercepted(Class<?> type) {
        return type == AbstractPlatformTransactionManager.class
                || DataSourceTransactionManager.class.isAssignableFrom(type)
                || (HibernateSupport.IS_PRESENT && HibernateSupport.isManagerClass(type));
    }

    private boolean isCandidate(String name, DependencyDescriptor descriptor) {
        var ofInterface = new DependencyDescriptor(descriptor) {
            @Override
            public ResolvableType getResolvableType() {
                return ResolvableType.forClass(PlatformTransactionManager.class);
            }
        };
        if (!beans.isAutowireCandidate(name, ofInterface)) return false;
        // The class of a manager is known only once it exists.
        beans.getBean(name);
        return descriptor.getDependencyType().isInstance(byName.get(name));
    }

    private boolean isPrimary(String name) {
        return beans.containsBeanDefinition(name)
                && beans.getMergedBeanDefinition(name).isPrimary();
    }
}
