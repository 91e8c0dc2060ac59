package example.synod.pool;

import javax.sql.DataSource;

/** Inspects an application's subclass of a pool. */
final class Subclasses {
    private Subclasses() {}

    /**
     * Returns whether a pool has its own {@code getConnection}, for example to select a tenant. The library's method
     * that takes a timeout would bypass it.
     */
    static boolean overridesGetConnection(DataSource pool, Class<?> libraryClass) {
        if (pool.getClass() == libraryClass) return false;
        try {
            return pool.getClass().getMethod("getConnection").getDeclaringClass() != libraryClass;
        } catch (NoSuchMethodException impossible) {
            throw new AssertionError(impossible);
        }
    }
}
