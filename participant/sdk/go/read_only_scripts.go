package synod

// The scripts of a read-only branch that the agent does not know. participant/sdk/protocol.md explains them.

import "fmt"

// readOnlyBranch has the values in those scripts.
type readOnlyBranch struct {
	gtid string
	// Tells apart the branches of one scope.
	number                   int
	timeoutMS, lockTimeoutMS int64
}

const (
	postgresLimits = `SELECT current_setting('synod: the application is not connected to the writable primary that its agent uses, or that has just restarted')
WHERE pg_is_in_recovery() OR concat(
set_config('lock_timeout', '%[2]d', true),
set_config('application_name', concat('synod:', %[1]d + 2000, 'ms'), true),
set_config('idle_in_transaction_session_timeout', '%[1]d', true),
CASE WHEN current_setting('statement_timeout')::interval NOT BETWEEN '1ms' AND '%[1]dms' THEN set_config('statement_timeout', '%[1]d', true) END) = ''`

	postgresCommitGuard = `DECLARE synod_open CURSOR WITH HOLD FOR SELECT current_setting('synod: the work may not end its local transaction, use a savepoint')`

	mysqlLimits = `SET sql_mode = IF(CONCAT(@@GLOBAL.read_only) IN ('0', 'OFF'), @@sql_mode, 'synod: the application is connected to a read-only server; connect to the primary'),
@synod.autocommit = @@autocommit, autocommit = 0,
@synod.lock_timeout = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = %[3]d,
@synod.metadata_timeout = @@lock_wait_timeout, lock_wait_timeout = %[3]d,
@synod.unused = CONCAT_WS('', GET_LOCK('%[4]s', 0), GET_LOCK(CONCAT('synod.open.', IS_USED_LOCK('%[4]s')), 0),
GET_LOCK(CONCAT('synod.due.', IS_USED_LOCK('%[4]s'), '.1.', UNIX_TIMESTAMP() + %[2]d + 3), 0)),
@synod.idle_timeout = @@wait_timeout, wait_timeout = %[2]d
/*!80000 , @synod.statement_timeout = @@max_execution_time, max_execution_time = CAST(IF(@@max_execution_time BETWEEN 1 AND %[1]d, @@max_execution_time, %[1]d) AS UNSIGNED) */
/*M! , @synod.statement_timeout = @@max_statement_time, max_statement_time = IF(@@max_statement_time BETWEEN 0.001 AND %[1]d / 1000, @@max_statement_time, %[1]d / 1000) */`

	mysqlRestore = `SET autocommit = @synod.autocommit, innodb_lock_wait_timeout = @synod.lock_timeout,
lock_wait_timeout = @synod.metadata_timeout, wait_timeout = @synod.idle_timeout, @synod.unused = RELEASE_ALL_LOCKS()
/*!80000 , max_execution_time = @synod.statement_timeout */ /*M! , max_statement_time = @synod.statement_timeout */`
)

func readOnlyScripts(engine Engine, b readOnlyBranch) branchScripts {
	scripts := branchScripts{Engine: engine}
	if engine == Postgres {
		limits := fmt.Sprintf(postgresLimits, b.timeoutMS, b.lockTimeoutMS)
		scripts.Begin = []string{"SET TRANSACTION READ ONLY", limits, postgresCommitGuard}
		scripts.End = []string{"CLOSE synod_open", "ROLLBACK"}
		return scripts
	}
	xid := fmt.Sprintf("'synod-read-%s', '%d'", b.gtid, b.number)
	lock := fmt.Sprintf("synod.read.%s.%d", b.gtid, b.number)
	limits := fmt.Sprintf(mysqlLimits, b.timeoutMS, wholeSeconds(b.timeoutMS), wholeSeconds(b.lockTimeoutMS), lock)
	scripts.Begin = []string{limits, "SET TRANSACTION READ ONLY", "XA START " + xid}
	scripts.End = []string{"XA END " + xid, "XA ROLLBACK " + xid, mysqlRestore}
	scripts.Rollback = scripts.End
	return scripts
}

func wholeSeconds(ms int64) int64 { return (ms + 999) / 1000 }
