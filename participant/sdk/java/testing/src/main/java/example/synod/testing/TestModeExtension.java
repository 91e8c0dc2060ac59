package example.synod.testing;

import org.junit.jupiter.api.extension.AfterAllCallback;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.BeforeAllCallback;
import org.junit.jupiter.api.extension.BeforeEachCallback;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;
import org.junit.jupiter.api.extension.TestInstanceFactoryContext;
import org.junit.jupiter.api.extension.TestInstancePreConstructCallback;

/**
 * Turns the {@link TestMode} on for a test class or method, and provides it as a parameter. Each test begins without
 * messages, due steps or ordered failures.
 *
 * <p>The test mode covers the whole process, so these tests must not run in parallel with others.
 */
public final class TestModeExtension
        implements TestInstancePreConstructCallback,
                BeforeAllCallback,
                BeforeEachCallback,
                AfterEachCallback,
                AfterAllCallback,
                ParameterResolver {
    private static final ExtensionContext.Namespace NAMESPACE =
            ExtensionContext.Namespace.create(TestModeExtension.class);

    /** With one instance per class, its fields and Spring's context are initialized before {@code beforeAll}. */
    @Override
    public void preConstructTestInstance(TestInstanceFactoryContext factory, ExtensionContext context) {
        modeOf(context);
    }

    @Override
    public void beforeAll(ExtensionContext context) {
        modeOf(context);
    }

    @Override
    public void beforeEach(ExtensionContext context) {
        modeOf(context).beginTest();
    }

    @Override
    public void afterEach(ExtensionContext context) {
        closeOwnMode(context);
    }

    @Override
    public void afterAll(ExtensionContext context) {
        closeOwnMode(context);
    }

    @Override
    public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
        return parameter.getParameter().getType() == TestMode.class;
    }

    @Override
    public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
        return modeOf(context);
    }

    private static TestMode modeOf(ExtensionContext context) {
        return context.getStore(NAMESPACE)
                .getOrComputeIfAbsent(TestMode.class, key -> TestMode.start(), TestMode.class);
    }

    /** A store finds the values of its ancestors, but does not remove them. */
    private static void closeOwnMode(ExtensionContext context) {
        TestMode own = context.getStore(NAMESPACE).remove(TestMode.class, TestMode.class);
        if (own != null) own.close();
    }
}
