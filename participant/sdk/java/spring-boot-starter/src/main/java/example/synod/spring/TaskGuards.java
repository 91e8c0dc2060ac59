package example.synod.spring;

import example.synod.Synod;
import java.util.concurrent.Executor;
import java.util.concurrent.PriorityBlockingQueue;
import java.util.concurrent.ThreadPoolExecutor;
import java.util.function.Supplier;
import org.springframework.beans.DirectFieldAccessor;
import org.springframework.beans.factory.ListableBeanFactory;
import org.springframework.core.task.SimpleAsyncTaskExecutor;
import org.springframework.core.task.TaskDecorator;
import org.springframework.core.task.support.TaskExecutorAdapter;
import org.springframework.scheduling.TaskScheduler;
import org.springframework.scheduling.annotation.AsyncAnnotationBeanPostProcessor;
import org.springframework.scheduling.concurrent.ConcurrentTaskExecutor;
import org.springframework.scheduling.concurrent.ThreadPoolTaskExecutor;
import org.springframework.util.function.SingletonSupplier;

/**
 * Applies {@link Synod#guardTask} to the tasks of Spring's executors, as a {@link TaskDecorator} around the
 * application's own.
 *
 * <p>A bean of that type would reach only the executor that Spring Boot configures, and in Spring Boot 3 would disable
 * the application's decorator. Executors have no getter for their decorator, so this reads the field.
 */
final class TaskGuards {
    private TaskGuards() {}

    /** {@code own} is the application's decorator, or null. */
    private record Guard(Object executor, TaskDecorator own) implements TaskDecorator {
        @Override
        public Runnable decorate(Runnable task) {
            Runnable decorated = own == null ? task : own.decorate(task);
            return comparesTasks(executor) ? decorated : Synod.guardTask(decorated);
        }
    }

    /** Decorates a bean if it is one of Spring's executors, and returns whether it is. */
    static boolean install(Object bean) {
        if (bean instanceof ThreadPoolTaskExecutor executor) {
            executor.setTaskDecorator(around(executor, "taskDecorator"));
        } else if (bean instanceof SimpleAsyncTaskExecutor executor) {
            executor.setTaskDecorator(around(executor, "taskDecorator"));
        } else if (bean instanceof TaskExecutorAdapter executor) {
            executor.setTaskDecorator(around(executor, "taskDecorator"));
        } else if (bean instanceof ConcurrentTaskExecutor executor && !(bean instanceof TaskScheduler)) {
            executor.setTaskDecorator(around(executor, "adaptedExecutor.taskDecorator"));
        } else {
            return false;
        }
        return true;
    }

    /** Guards the default executor of {@code @Async}. That of an {@code AsyncConfigurer} need not be a bean. */
    static void installForAsyncMethods(ListableBeanFactory beans) {
        for (Object processor :
                beans.getBeansOfType(AsyncAnnotationBeanPostProcessor.class).values()) {
            var fields = new DirectFieldAccessor(processor);
            String path = "advisor.advice.defaultExecutor";
            Supplier<?> original = (Supplier<?>) fields.getPropertyValue(path);
            fields.setPropertyValue(path, SingletonSupplier.of(() -> guard((Executor) original.get())));
        }
    }

    /** Returns whether the executor's queue casts its tasks to the application's class, which a guarded task lacks. */
    static boolean comparesTasks(Object executor) {
        Object pool = executor instanceof ThreadPoolTaskExecutor spring ? spring.getThreadPoolExecutor() : executor;
        return pool instanceof ThreadPoolExecutor threads && threads.getQueue() instanceof PriorityBlockingQueue;
    }

    private static Executor guard(Executor executor) {
        if (install(executor) || comparesTasks(executor)) return executor;
        TaskExecutorAdapter adapter = new TaskExecutorAdapter(executor);
        install(adapter);
        return adapter;
    }

    private static TaskDecorator around(Object executor, String field) {
        TaskDecorator own = (TaskDecorator) new DirectFieldAccessor(executor).getPropertyValue(field);
        return own instanceof Guard ? own : new Guard(executor, own);
    }
}
