package example.synod;

import example.synod.pool.ConnectionPool;
import java.io.Closeable;
import java.io.IOException;
import java.io.PrintWriter;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.SQLException;
import java.sql.SQLFeatureNotSupportedException;
import java.util.Collections;
import java.util.Optional;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.logging.Logger;
import javax.sql.DataSource;

/**
 * A pool that can take part in transactions and handlers. {@link Synod#register} returns it, and the application uses
 * it in place of the original pool.
 *
 * <p>Outside a scope, it behaves as the original. Inside one, {@link #enlist} returns the scope's connection, and any
 * other use fails. With a {@link TransactionFramework} such as Spring, {@link #getConnection()} enlists too.
 */
public final class RegisteredPool implements DataSource, Closeable {
    /** Two registrations of one pool would each assume that the other leaves a connection free. */
    private static final Set<DataSource> ORIGINALS =
            Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

    final ConnectionPool adapter;
    final DataSource original;
    /** The name at the agent, or null if the agent has only one database. */
    final String database;
    /** One fewer than the pool has connections. Otherwise all branches could wait for a second one, and deadlock. */
    final SlotQueue slots;
    /** Whether this is a mock in test mode, whose connections are neither guarded nor rolled back. */
    final boolean isMock;
    /** Whether the user has enabled multi-statement strings on MySQL. Null until the first branch has probed that. */
    volatile Boolean allowsMultiStatements;

    /** The protocol's name for the kind of server. Null until {@link #checkDriver} has succeeded. */
    volatile String engine;

    RegisteredPool(ConnectionPool adapter, String database) {
        this.adapter = adapter;
        this.original = adapter.dataSource();
        this.database = database;
        this.isMock = StandIn.passesThrough(original);
        int limit = adapter.maxConnections();
        if (limit < 2 && StandIn.current() == null) {
            throw new UsageException(this + " is limited to " + limit
                    + " connection, but Synod keeps one free for work outside the transaction; allow at least 2");
        }
        if (!isMock && (original instanceof RegisteredPool || !ORIGINALS.add(original))) {
            throw new UsageException(this + " is registered already; register it once, and share the result");
        }
        this.slots = new SlotQueue(Math.max(limit, 2), System::nanoTime);
    }

    /** Returns the registered pool that this data source is or wraps. */
    static RegisteredPool of(DataSource source) {
        if (StandIn.passesThrough(source)) return Synod.register(source);
        return find(source)
                .orElseThrow(() -> new UsageException("this "
                        + source.getClass().getName() + " is not registered; pass the result of Synod.register"));
    }

    static Optional<RegisteredPool> find(DataSource source) {
        try {
            if (source.isWrapperFor(RegisteredPool.class)) return Optional.of(source.unwrap(RegisteredPool.class));
        } catch (SQLException error) {
            Synod.LOG.log(Level.DEBUG, "cannot unwrap a data source", error);
        }
        return Optional.empty();
    }

    /**
     * Returns a connection whose statements are part of this thread's transaction or handler.
     *
     * @throws UsageException if the thread has none
     */
    public EnlistedConnection enlist() {
        Scope scope = Scope.current();
        if (scope == null) {
            throw new UsageException("enlist was called on a thread that has no transaction or handler; "
                    + "call it in the work of Synod.transaction, or use getConnection to commit alone");
        }
        return isMock ? enlistMock() : new ConnectionHandle(scope, this).proxy;
    }

    private EnlistedConnection enlistMock() {
        try {
            Connection mock = original.getConnection();
            return JdbcProxies.create(EnlistedConnection.class, (self, method, arguments) -> switch (method.getName()) {
                case "equals" -> self == arguments[0];
                case "pool" -> this;
                case "beforeEachStatement" -> null;
                case "isWrapperFor" -> ((Class<?>) arguments[0]).isInstance(self);
                default -> JdbcProxies.call(mock, method, arguments);
            });
        } catch (SQLException error) {
            throw Scope.<RuntimeException>rethrow(error);
        }
    }

    /**
     * Keeps this pool in the thread's current scope even while that is {@linkplain Scope#suspend suspended}, until the
     * result is run. A {@link TransactionFramework} needs this for a local transaction that may borrow its connection
     * late.
     */
    public Runnable pin() {
        return ThreadState.get().pin(this);
    }

    @Override
    public Connection getConnection() throws SQLException {
        if (isMock) return original.getConnection();
        Scope scope = ThreadState.get().scopeOf(this);
        if (scope == null) ThreadState.get().checkNoSubmitter(this);
        if (scope == null || scope.isInCommitCallbacks()) return LocalConnection.guard(this, borrowAlone());
        TransactionFramework framework = scope.synod.framework;
        if (!framework.enlistsAutomatically()) {
            throw scope.reject("getConnection was called on " + this + " in a transaction or handler; "
                    + "call enlist to take part in it, or use Synod.outside for work that must commit alone"
                    + "; see https://synod.example/blob/main/coordinator/docs/develop/java/jdbc.md#enlisting-a-pool");
        }
        if (framework.needsLocalConnection()) return original.getConnection();
        return new ConnectionHandle(scope, this).proxy;
    }

    @Override
    public Connection getConnection(String user, String password) throws SQLException {
        Scope scope = Scope.current();
        if (scope != null) {
            throw scope.reject("Synod cannot enlist a connection with a login of its own; "
                    + "use the pool's login, or Synod.outside for work that must commit alone");
        }
        return LocalConnection.guard(this, original.getConnection(user, password));
    }

    /**
     * Returns the original pool's object for a connection that was borrowed outside a scope, and any other connection as
     * it is. A method such as HikariCP's {@code evictConnection} recognizes only that object, which is not guarded.
     */
    public Connection originalOf(Connection connection) {
        return LocalConnection.originalOf(connection);
    }

    /** Returns an unguarded connection that belongs to no scope. */
    Connection borrowAlone() throws SQLException {
        StandIn standIn = StandIn.current();
        return standIn == null ? original.getConnection() : standIn.getConnection(this, original);
    }

    /**
     * Rejects a database or a driver option with which a branch is unsafe. Registration does not connect, so this runs
     * later.
     */
    void checkDriver(Connection connection) throws SQLException {
        if (engine != null) return;
        DatabaseMetaData metadata = connection.getMetaData();
        String product = metadata.getDatabaseProductName();
        if (!Set.of("PostgreSQL", "MySQL", "MariaDB").contains(product)) {
            throw new UsageException("Synod does not support " + product + "; use PostgreSQL, MySQL or MariaDB");
        }
        if (String.valueOf(metadata.getURL()).contains("transactionReplay=true")) {
            throw new UsageException("the driver option transactionReplay can apply a transaction twice; turn it off");
        }
        engine = product.equals("PostgreSQL") ? "postgres" : "mysql";
    }

    /** Closes the original pool. */
    @Override
    public void close() throws IOException {
        try {
            if (original instanceof AutoCloseable closeable) closeable.close();
        } catch (Exception error) {
            throw new IOException("cannot close " + this, error);
        }
    }

    @Override
    public String toString() {
        return database == null ? "the pool" : "the pool of '" + database + "'";
    }

    @Override
    public <T> T unwrap(Class<T> type) throws SQLException {
        return type.isInstance(this) ? type.cast(this) : original.unwrap(type);
    }

    @Override
    public boolean isWrapperFor(Class<?> type) throws SQLException {
        return type.isInstance(this) || original.isWrapperFor(type);
    }

    @Override
    public PrintWriter getLogWriter() throws SQLException {
        return original.getLogWriter();
    }

    @Override
    public void setLogWriter(PrintWriter writer) throws SQLException {
        original.setLogWriter(writer);
    }

    @Override
    public int getLoginTimeout() throws SQLException {
        return original.getLoginTimeout();
    }

    @Override
    public void setLoginTimeout(int seconds) throws SQLException {
        original.setLoginTimeout(seconds);
    }

    @Override
    public Logger getParentLogger() throws SQLFeatureNotSupportedException {
        return original.getParentLogger();
    }
}
