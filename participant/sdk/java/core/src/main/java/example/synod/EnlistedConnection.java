package example.synod;

import java.sql.Connection;
import java.sql.SQLException;

/**
 * A connection whose statements are part of a transaction or handler. All those of one pool and scope share one
 * session. Each keeps its own {@code setSchema} and {@code setCatalog}, but a setting made in SQL affects them all.
 *
 * <p>Synod ends the local transaction, so {@code commit} and {@code rollback} fail the scope. So do statements that are
 * left uncommitted after {@code setAutoCommit(false)}. Savepoints work. Statements are rejected after the scope, on
 * other threads, and in {@link Synod#outside}.
 */
public interface EnlistedConnection extends Connection {
    /** Returns the pool to which it belongs. */
    RegisteredPool pool();

    /**
     * Adds a check that runs before each statement, and may throw to reject it. An integration with a router needs
     * this.
     */
    void beforeEachStatement(Work<?, SQLException> check);
}
