/** The scripts of a read-only branch that the agent does not know. `participant/sdk/protocol.md` explains them. */

import type { Engine } from './database.ts';
import type { Scripts } from './scripts.ts';

/** The values in those scripts. */
export interface ReadOnlyBranch {
  readonly database: string;
  readonly gtid: string;
  /** Tells apart the branches of one scope. */
  readonly number: number;
  readonly timeoutMs: number;
  readonly lockTimeoutMs: number;
}

export function readOnlyScripts(engine: Engine, branch: ReadOnlyBranch): Scripts {
  return engine === 'postgres' ? postgresScripts(branch) : mysqlScripts(branch);
}

function postgresScripts({ database, timeoutMs, lockTimeoutMs }: ReadOnlyBranch): Scripts {
  const limits = `SELECT current_setting('synod: the application is not connected to the writable primary that its agent uses, or that has just restarted')
WHERE pg_is_in_recovery() OR concat(
set_config('lock_timeout', '${lockTimeoutMs}', true),
set_config('application_name', concat('synod:', ${timeoutMs} + 2000, 'ms'), true),
set_config('idle_in_transaction_session_timeout', '${timeoutMs}', true),
CASE WHEN current_setting('statement_timeout')::interval NOT BETWEEN '1ms' AND '${timeoutMs}ms' THEN set_config('statement_timeout', '${timeoutMs}', true) END) = ''`;
  const commitGuard =
    "DECLARE synod_open CURSOR WITH HOLD FOR SELECT current_setting('synod: the work may not end its local transaction, use a savepoint')";
  const begin = ['SET TRANSACTION READ ONLY', limits, commitGuard];
  return { database, engine: 'postgres', begin, end: ['CLOSE synod_open', 'ROLLBACK'] };
}

function mysqlScripts({ database, gtid, number, timeoutMs, lockTimeoutMs }: ReadOnlyBranch): Scripts {
  const lock = `synod.read.${gtid}.${number}`;
  const timeoutS = Math.ceil(timeoutMs / 1_000);
  const lockTimeoutS = Math.ceil(lockTimeoutMs / 1_000);
  const limits = `SET sql_mode = IF(CONCAT(@@GLOBAL.read_only) IN ('0', 'OFF'), @@sql_mode, 'synod: the application is connected to a read-only server; connect to the primary'),
@synod.autocommit = @@autocommit, autocommit = 0,
@synod.lock_timeout = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = ${lockTimeoutS},
@synod.metadata_timeout = @@lock_wait_timeout, lock_wait_timeout = ${lockTimeoutS},
@synod.unused = CONCAT_WS('', GET_LOCK('${lock}', 0), GET_LOCK(CONCAT('synod.open.', IS_USED_LOCK('${lock}')), 0),
GET_LOCK(CONCAT('synod.due.', IS_USED_LOCK('${lock}'), '.1.', UNIX_TIMESTAMP() + ${timeoutS} + 3), 0)),
@synod.idle_timeout = @@wait_timeout, wait_timeout = ${timeoutS}
/*!80000 , @synod.statement_timeout = @@max_execution_time, max_execution_time = CAST(IF(@@max_execution_time BETWEEN 1 AND ${timeoutMs}, @@max_execution_time, ${timeoutMs}) AS UNSIGNED) */
/*M! , @synod.statement_timeout = @@max_statement_time, max_statement_time = IF(@@max_statement_time BETWEEN 0.001 AND ${timeoutMs} / 1000, @@max_statement_time, ${timeoutMs} / 1000) */`;
  const restore = `SET autocommit = @synod.autocommit, innodb_lock_wait_timeout = @synod.lock_timeout,
lock_wait_timeout = @synod.metadata_timeout, wait_timeout = @synod.idle_timeout, @synod.unused = RELEASE_ALL_LOCKS()
/*!80000 , max_execution_time = @synod.statement_timeout */ /*M! , max_statement_time = @synod.statement_timeout */`;
  const xid = `'synod-read-${gtid}', '${number}'`;
  const begin = [limits, 'SET TRANSACTION READ ONLY', `XA START ${xid}`];
  const end = [`XA END ${xid}`, `XA ROLLBACK ${xid}`, restore];
  return { database, engine: 'mysql', begin, end, rollback: end };
}
