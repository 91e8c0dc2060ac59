package example.synod.testing;

import example.synod.junit.SynodExtension;
import org.springframework.core.Ordered;
import org.springframework.test.context.TestContext;
import org.springframework.test.context.TestContextAnnotationUtils;
import org.springframework.test.context.TestExecutionListener;

/**
 * Turns the {@link TestMode} on for all Spring tests of a module, if {@code src/test/resources/META-INF/spring.factories}
 * lists it as a {@link TestExecutionListener}. It skips a class that has {@link SynodTestMode}, or a
 * {@link SynodExtension} in a field.
 *
 * <p>The test mode covers the whole process, so the module's test classes must not run in parallel.
 */
public final class TestModeListener implements TestExecutionListener, Ordered {
    /** Each test class has its own listener, but a nested class shares the mode of its enclosing class. */
    private static volatile TestMode mode;

    private boolean ownsMode;

    /** Creates a listener, which has no effect unless Spring runs a test with it. */
    public TestModeListener() {}

    /** Runs before the listeners that load the application's context. */
    @Override
    public int getOrder() {
        return HIGHEST_PRECEDENCE;
    }

    @Override
    public void beforeTestClass(TestContext context) {
        if (mode != null || choosesItsLevel(context.getTestClass())) return;
        mode = TestMode.start();
        ownsMode = true;
    }

    /** With one instance per class, this precedes {@code beforeTestClass}. */
    @Override
    public void prepareTestInstance(TestContext context) {
        beforeTestClass(context);
    }

    @Override
    public void beforeTestMethod(TestContext context) {
        if (mode != null) mode.beginTest();
    }

    @Override
    public void afterTestClass(TestContext context) {
        if (!ownsMode) return;
        mode.close();
        mode = null;
        ownsMode = false;
    }

    private static boolean choosesItsLevel(Class<?> type) {
        return TestContextAnnotationUtils.hasAnnotation(type, SynodTestMode.class)
                || AdapterCustomizer.hasAgentField(type);
    }
}
