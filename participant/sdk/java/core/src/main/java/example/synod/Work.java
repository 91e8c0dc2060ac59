package example.synod;

/**
 * The application's work in a transaction or handler.
 *
 * @param <T> its result
 * @param <E> what it throws, which is passed on
 */
@FunctionalInterface
public interface Work<T, E extends Throwable> {
    /** Does the work. */
    T run() throws E;
}
