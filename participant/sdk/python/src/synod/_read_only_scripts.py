"""The scripts of a read-only branch that the agent does not know. `participant/sdk/protocol.md` explains them."""

# ruff: noqa: E501

import math

from ._reply import Scripts

_POSTGRES_LIMITS = """\
SELECT current_setting('synod: the application is not connected to the writable primary that its agent uses, or that has just restarted')
WHERE pg_is_in_recovery() OR concat(
set_config('lock_timeout', '{lock_timeout_ms}', true),
set_config('application_name', concat('synod:', {timeout_ms} + 2000, 'ms'), true),
set_config('idle_in_transaction_session_timeout', '{timeout_ms}', true),
CASE WHEN current_setting('statement_timeout')::interval NOT BETWEEN '1ms' AND '{timeout_ms}ms' THEN set_config('statement_timeout', '{timeout_ms}', true) END) = ''\
"""

_POSTGRES_COMMIT_GUARD = "DECLARE synod_open CURSOR WITH HOLD FOR SELECT current_setting('synod: the work may not end its local transaction, use a savepoint')"

_MYSQL_LIMITS = """\
SET sql_mode = IF(CONCAT(@@GLOBAL.read_only) IN ('0', 'OFF'), @@sql_mode, 'synod: the application is connected to a read-only server; connect to the primary'),
@synod.autocommit = @@autocommit, autocommit = 0,
@synod.lock_timeout = @@innodb_lock_wait_timeout, innodb_lock_wait_timeout = {lock_timeout_s},
@synod.metadata_timeout = @@lock_wait_timeout, lock_wait_timeout = {lock_timeout_s},
@synod.unused = CONCAT_WS('', GET_LOCK('{lock}', 0), GET_LOCK(CONCAT('synod.open.', IS_USED_LOCK('{lock}')), 0),
GET_LOCK(CONCAT('synod.due.', IS_USED_LOCK('{lock}'), '.1.', UNIX_TIMESTAMP() + {timeout_s} + 3), 0)),
@synod.idle_timeout = @@wait_timeout, wait_timeout = {timeout_s}
/*!80000 , @synod.statement_timeout = @@max_execution_time, max_execution_time = CAST(IF(@@max_execution_time BETWEEN 1 AND {timeout_ms}, @@max_execution_time, {timeout_ms}) AS UNSIGNED) */
/*M! , @synod.statement_timeout = @@max_statement_time, max_statement_time = IF(@@max_statement_time BETWEEN 0.001 AND {timeout_ms} / 1000, @@max_statement_time, {timeout_ms} / 1000) */\
"""

_MYSQL_RESTORE = """\
SET autocommit = @synod.autocommit, innodb_lock_wait_timeout = @synod.lock_timeout,
lock_wait_timeout = @synod.metadata_timeout, wait_timeout = @synod.idle_timeout, @synod.unused = RELEASE_ALL_LOCKS()
/*!80000 , max_execution_time = @synod.statement_timeout */ /*M! , max_statement_time = @synod.statement_timeout */\
"""


def read_only_scripts(
    database: str, engine: str, *, gtid: str, number: int, timeout_ms: int, lock_timeout_ms: int
) -> Scripts:
    """Return what the agent would reply to `branch`. `number` tells apart the branches of one scope."""
    if engine == "postgres":
        limits = _POSTGRES_LIMITS.format(timeout_ms=timeout_ms, lock_timeout_ms=lock_timeout_ms)
        begin = ["SET TRANSACTION READ ONLY", limits, _POSTGRES_COMMIT_GUARD]
        return Scripts(database=database, engine="postgres", begin=begin, end=["CLOSE synod_open", "ROLLBACK"])
    xid = f"'synod-read-{gtid}', '{number}'"
    limits = _MYSQL_LIMITS.format(
        lock=f"synod.read.{gtid}.{number}",
        timeout_ms=timeout_ms,
        timeout_s=math.ceil(timeout_ms / 1000),
        lock_timeout_s=math.ceil(lock_timeout_ms / 1000),
    )
    begin = [limits, "SET TRANSACTION READ ONLY", f"XA START {xid}"]
    end = [f"XA END {xid}", f"XA ROLLBACK {xid}", _MYSQL_RESTORE]
    return Scripts(database=database, engine="mysql", begin=begin, end=end, rollback=end)
