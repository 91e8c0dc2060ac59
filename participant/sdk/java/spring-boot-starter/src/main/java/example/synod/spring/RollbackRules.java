package example.synod.spring;

import example.synod.Scope;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.stream.Stream;
import org.springframework.aop.support.AopUtils;
import org.springframework.core.annotation.AnnotatedElementUtils;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.interceptor.DelegatingTransactionAttribute;
import org.springframework.transaction.interceptor.RollbackRuleAttribute;
import org.springframework.transaction.interceptor.RuleBasedTransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.interceptor.TransactionAttributeSource;

/**
 * Makes every exception of a {@link SynodTransactional} or {@link SynodListener} method roll back, unless its
 * {@code @Transactional} names it in {@code noRollbackFor}. By Spring's default, a checked exception would commit.
 */
record RollbackRules(TransactionAttributeSource declared) implements TransactionAttributeSource {
    static void install(TransactionAspectSupport aspect) {
        TransactionAttributeSource source = aspect.getTransactionAttributeSource();
        if (source != null && !(source instanceof RollbackRules)) {
            aspect.setTransactionAttributeSource(new RollbackRules(source));
        }
    }

    /** Returns whether these rules are in force for a method's transaction. */
    static boolean applyTo(TransactionDefinition definition) {
        return definition instanceof TransactionAttribute attribute
                && attribute.getLabels().contains(StrictAttribute.LABEL);
    }

    @Override
    public boolean isCandidateClass(Class<?> type) {
        return declared.isCandidateClass(type);
    }

    @Override
    public TransactionAttribute getTransactionAttribute(Method method, Class<?> type) {
        TransactionAttribute attribute = declared.getTransactionAttribute(method, type);
        if (attribute == null || Scope.current() == null) return attribute;
        Method specific = AopUtils.getMostSpecificMethod(method, type);
        boolean opensScope = AnnotatedElementUtils.hasAnnotation(specific, SynodTransactional.class)
                || AnnotatedElementUtils.hasAnnotation(specific, SynodListener.class);
        return opensScope ? new StrictAttribute(attribute) : attribute;
    }

    private static final class StrictAttribute extends DelegatingTransactionAttribute {
        /** Spring wraps an attribute before it reaches the manager, so only a label can identify this one. */
        static final String LABEL = "synod";

        private final TransactionAttribute declared;

        StrictAttribute(TransactionAttribute declared) {
            super(declared);
            this.declared = declared;
        }

        @Override
        public Collection<String> getLabels() {
            return Stream.concat(declared.getLabels().stream(), Stream.of(LABEL))
                    .toList();
        }

        @Override
        public boolean rollbackOn(Throwable error) {
            if (!(declared instanceof RuleBasedTransactionAttribute ruleBased)) return true;
            // The most specific rule wins, so the added one applies only if no other matches.
            List<RollbackRuleAttribute> rules = new ArrayList<>(ruleBased.getRollbackRules());
            rules.add(new RollbackRuleAttribute(Throwable.class));
            boolean rollsBack = new RuleBasedTransactionAttribute(getPropagationBehavior(), rules).rollbackOn(error);
            if (!rollsBack && Scope.current() != null) Scope.current().expectAfterCommit(error);
            return rollsBack;
        }
    }
}
