package example.synod;

import java.sql.Connection;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.util.ArrayList;
import java.util.List;

/** Runs the agent's scripts on a connection, each in one round trip if the driver allows that. */
final class ScriptRunner {
    final boolean isPostgres;
    /** In test mode, a branch is a local transaction that has begun already, and has no scripts. */
    final boolean isLocal;

    private final Connection connection;
    private final Reply.Scripts scripts;
    private boolean joinsStatements = true;
    private boolean hasFailed;

    ScriptRunner(Connection connection, Reply.Scripts scripts) {
        this.connection = connection;
        this.scripts = scripts;
        this.isPostgres = scripts.engine().equals("postgres");
        this.isLocal = scripts.engine().equals("local");
    }

    /** Returns whether the connection must be destroyed, since it may lead to a former primary. */
    boolean hasFailed() {
        return hasFailed;
    }

    void begin(RegisteredPool pool) throws SQLException {
        if (isLocal) return;
        if (!isPostgres && !scripts.isCompound()) {
            Boolean known = pool.allowsMultiStatements;
            joinsStatements = known == null ? isAccepted("DO 0; DO 0") : known;
            pool.allowsMultiStatements = joinsStatements;
        }
        run(scripts.begin());
    }

    /** Runs an end script, and returns the receipt, or null if the script cannot have one. */
    String end(List<String> script) throws SQLException {
        if (isLocal) {
            connection.commit();
            return null;
        }
        List<String> statements = new ArrayList<>(script);
        boolean hasReceipt = joinsStatements && scripts.receipt() != null;
        if (hasReceipt) statements.add(scripts.receipt());
        String lastValue = run(statements);
        if (!hasReceipt) return null;

        hasFailed = lastValue == null;
        if (hasFailed) throw new SQLException("the end script returned no receipt; check the driver and any proxy");
        return lastValue;
    }

    /** Undoes the begin script and the work on MySQL. Returns false if the agent has no script for that. */
    boolean rollBack() throws SQLException {
        List<String> statements = new ArrayList<>(scripts.rollback());
        if (statements.size() < 2) return false;
        // The server rejects this if it has ended the branch itself, as after a deadlock.
        isAccepted(statements.remove(0));
        run(statements);
        return true;
    }

    /** Runs a statement that the server may reject. Only the loss of the connection is an error. */
    private boolean isAccepted(String sql) throws SQLException {
        try {
            execute(sql);
            return true;
        } catch (SQLException error) {
            hasFailed = Channel.isConnectionError(error);
            if (hasFailed) throw error;
            return false;
        }
    }

    /** Returns the value of the last row. It uses no batch, in which MySQL's drivers would continue after an error. */
    private String run(List<String> statements) throws SQLException {
        // This remains set after any kind of exception.
        hasFailed = true;
        String lastValue = null;
        for (String sql : joinsStatements ? List.of(join(statements)) : statements) {
            lastValue = isPostgres ? PgjdbcQueryMode.runSimply(connection, () -> execute(sql)) : execute(sql);
        }
        hasFailed = false;
        return lastValue;
    }

    private String join(List<String> statements) {
        String joined = String.join(";", statements);
        if (isPostgres || statements.size() == 1) return joined;
        if (scripts.isCompound()) return "BEGIN NOT ATOMIC " + joined + "; END";
        return startsWithWrite(joined) ? "DO 0;" + joined : joined;
    }

    /** Before {@code execute} sends such a string, MySQL's driver asks the server whether the session is read-only. */
    private static boolean startsWithWrite(String sql) {
        return sql.startsWith("INSERT") || sql.startsWith("UPDATE");
    }

    /** Reads all results, since any of them may be an error. */
    private String execute(String sql) throws SQLException {
        try (Statement statement = connection.createStatement()) {
            statement.setEscapeProcessing(false);
            // A pool's default could cancel PostgreSQL's wait for a synchronous standby, which is reported as a
            // success. The network timeout limits the script instead.
            statement.setQueryTimeout(0);
            if (!joinsStatements && startsWithWrite(sql)) {
                statement.executeUpdate(sql);
                return null;
            }
            // A pool's default would make the driver use a cursor.
            statement.setFetchSize(0);
            String lastValue = null;
            boolean hasRows = statement.execute(sql);
            // The count -1 should mark the end of the results, but pgjdbc also returns it for a CALL.
            int separatorCount = isPostgres ? sql.split(";").length - 1 : 0;
            for (int index = 0; index < separatorCount || hasRows || statement.getUpdateCount() != -1; index++) {
                if (hasRows) {
                    ResultSet rows = statement.getResultSet();
                    while (rows.next()) lastValue = rows.getString(1);
                }
                hasRows = statement.getMoreResults();
            }
            return lastValue;
        }
    }
}
