package example.synod;

import java.util.List;
import java.util.Locale;
import java.util.Map;

/**
 * The scripts of a read-only branch that the agent does not know. {@code participant/sdk/protocol.md} explains them.
 *
 * @param number tells apart the branches of one scope
 */
record ReadOnlyScripts(String database, String gtid, int number, long timeoutMs, long lockTimeoutMs) {
    private static final String POSTGRES_LIMITS = """
            SELECT current_setting('synod: the application is not connected to the writable primary that its agent uses, or that has just restarted')
            WHERE pg_is_in_recovery() OR concat(
            set_config('lock_timeout', '%2$d', true),
            set_config('application_name', concat('synod:', %1$d + 2000, 'ms'), true),
            set_config('idle_in_transaction_session_timeout', '%1$d', true),
            CASE WHEN current_setting('statement_timeout')::interval NOT BETWEEN '1ms' AND '%1$dms' THEN set_config('statement_timeout', '%1$d', true) END) = ''""";

    private static final String POSTGRES_COMMIT_GUARD = "DECLARE synod_open CURSOR WITH HOLD FOR "
            + "SELECT current_setting('synod: the work may not end its local transaction, use a savepoint')";

    private static final String MYSQL_LIMITS = """
            SET sql_mode = IF(CONCAT(@@GLOBAL.read_only) IN ('0', 'OFF'), @@sql_mode, 'synod: the application is connected to a read-only server; connect to the primary'),
            @synod.autocommit = @@autocommit, autocommit = 0,
            @synod.lock_timeout = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = %3$d,
            @synod.metadata_timeout = @@lock_wait_timeout, lock_wait_timeout = %3$d,
            @synod.unused = CONCAT_WS('', GET_LOCK('%4$s', 0), GET_LOCK(CONCAT('synod.open.', IS_USED_LOCK('%4$s')), 0),
            GET_LOCK(CONCAT('synod.due.', IS_USED_LOCK('%4$s'), '.1.', UNIX_TIMESTAMP() + %2$d + 3), 0)),
            @synod.idle_timeout = @@wait_timeout, wait_timeout = %2$d
            /*!80000 , @synod.statement_timeout = @@max_execution_time, max_execution_time = CAST(IF(@@max_execution_time BETWEEN 1 AND %1$d, @@max_execution_time, %1$d) AS UNSIGNED) */
            /*M! , @synod.statement_timeout = @@max_statement_time, max_statement_time = IF(@@max_statement_time BETWEEN 0.001 AND %1$d / 1000, @@max_statement_time, %1$d / 1000) */""";

    private static final String MYSQL_RESTORE = """
            SET autocommit = @synod.autocommit, innodb_lock_wait_timeout = @synod.lock_timeout,
            lock_wait_timeout = @synod.metadata_timeout, wait_timeout = @synod.idle_timeout, @synod.unused = RELEASE_ALL_LOCKS()
            /*!80000 , max_execution_time = @synod.statement_timeout */ /*M! , max_statement_time = @synod.statement_timeout */""";

    /** Returns them in the form of a reply to {@code branch}. */
    Reply forEngine(String engine) {
        return engine.equals("postgres") ? forPostgres() : forMySql();
    }

    private Reply forPostgres() {
        String limits = String.format(Locale.ROOT, POSTGRES_LIMITS, timeoutMs, lockTimeoutMs);
        List<String> begin = List.of("SET TRANSACTION READ ONLY", limits, POSTGRES_COMMIT_GUARD);
        List<String> end = List.of("CLOSE synod_open", "ROLLBACK");
        return new Reply(Map.of("database", database, "engine", "postgres", "begin", begin, "end", end));
    }

    private Reply forMySql() {
        String xid = "'synod-read-" + gtid + "', '" + number + "'";
        String lock = "synod.read." + gtid + "." + number;
        long timeoutS = Math.ceilDiv(timeoutMs, 1000);
        long lockTimeoutS = Math.ceilDiv(lockTimeoutMs, 1000);
        String limits = String.format(Locale.ROOT, MYSQL_LIMITS, timeoutMs, timeoutS, lockTimeoutS, lock);
        List<String> begin = List.of(limits, "SET TRANSACTION READ ONLY", "XA START " + xid);
        List<String> end = List.of("XA END " + xid, "XA ROLLBACK " + xid, MYSQL_RESTORE);
        return new Reply(Map.of("database", database, "engine", "mysql", "begin", begin, "end", end, "rollback", end));
    }
}
