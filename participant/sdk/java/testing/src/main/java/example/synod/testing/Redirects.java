package example.synod.testing;

import example.synod.RegisteredPool;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.HashMap;
import java.util.Map;
import javax.sql.DataSource;

/** The pools whose connections, on this thread, are part of a test's transaction. */
final class Redirects {
    /** {@code isShared} is false if a borrower gets the test's connection itself, instead of a savepoint on it. */
    private record Redirect(TrackedConnection connection, boolean isShared) {}

    private static final ThreadLocal<Map<RegisteredPool, Redirect>> BY_POOL = ThreadLocal.withInitial(Map::of);

    private Redirects() {}

    static Connection getConnection(RegisteredPool pool, DataSource original) throws SQLException {
        if (!covers(pool)) return new TrackedConnection(pool, original.getConnection()).proxy;
        Redirect redirect = BY_POOL.get().get(pool);
        return redirect.isShared ? new NestedConnection(redirect.connection.proxy).proxy : redirect.connection.proxy;
    }

    static boolean covers(RegisteredPool pool) throws SQLException {
        Redirect redirect = BY_POOL.get().get(pool);
        return redirect != null && !redirect.connection.target.isClosed();
    }

    /** Redirects a connection's pool to savepoints on it, until it is closed or the result is run. */
    static Runnable add(TrackedConnection connection) {
        return put(new Redirect(connection, true));
    }

    /** Makes a connection's pool return that connection, until the result is run. */
    static Runnable handBack(TrackedConnection connection) {
        return put(new Redirect(connection, false));
    }

    /** Ends all redirects, until the result is run. */
    static Runnable clear() {
        return replace(Map.of());
    }

    private static Runnable put(Redirect redirect) {
        Map<RegisteredPool, Redirect> extended = new HashMap<>(BY_POOL.get());
        extended.put(redirect.connection.pool, redirect);
        return replace(extended);
    }

    private static Runnable replace(Map<RegisteredPool, Redirect> replacement) {
        Map<RegisteredPool, Redirect> previous = BY_POOL.get();
        BY_POOL.set(replacement);
        return () -> BY_POOL.set(previous);
    }
}
