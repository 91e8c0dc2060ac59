package example.synod;

import java.lang.System.Logger.Level;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.concurrent.Future;

/** Cancels a running statement after a delay. JDBC's own query timeout has only whole seconds. */
final class StatementTimeout {
    private final Statement statement;
    private final Future<?> timer;
    private boolean isStopped;
    private boolean hasFired;

    StatementTimeout(Statement statement, long delayMs) {
        this.statement = statement;
        // A cancel connects to the server, which must not block the timer's thread.
        this.timer = Timers.schedule(() -> new Thread(this::fire, "synod-cancel").start(), delayMs);
    }

    synchronized boolean hasFired() {
        return hasFired;
    }

    /** Waits for a cancel that is in flight, which could otherwise hit the connection's next statement. */
    synchronized void stop() {
        isStopped = true;
        timer.cancel(false);
    }

    private synchronized void fire() {
        if (isStopped) return;
        hasFired = true;
        try {
            statement.cancel();
        } catch (SQLException error) {
            Synod.LOG.log(Level.WARNING, "cannot cancel a statement", error);
        }
    }
}
