"""Runs the agent's scripts on a connection of psycopg 3, for each integration that is built on that driver.

This uses `Connection.pgconn`. A cursor would first send `BEGIN`, which costs a round trip. It would also apply the
application's row factory, and might prepare the script.
"""

from typing import Any

import psycopg
from psycopg import AsyncConnection, Connection, generators
from psycopg.abc import PQGen
from psycopg.errors import error_from_result
from psycopg.pq import ExecStatus, TransactionStatus

from .integration import require_version

__all__ = ["begin_statements", "run_script"]

# `generators.execute`, `error_from_result` and `Connection.wait` are not public.
require_version("psycopg", psycopg.__version__, minimum=(3, 2), below=(3, 4))

AnyConnection = Connection[Any] | AsyncConnection[Any]


def begin_statements(conn: AnyConnection) -> list[str]:
    """Implement `Branch.begin`, with the connection's isolation level."""
    # A listener of the application may have run a statement already.
    if conn.pgconn.transaction_status == TransactionStatus.INTRANS:
        return []
    if conn.isolation_level is None:
        return ["BEGIN"]
    return [f"BEGIN ISOLATION LEVEL {conn.isolation_level.name.replace('_', ' ')}"]


async def run_script(conn: AnyConnection, sql: str) -> str | None:
    """Implement `Branch.run`."""
    operation = _execute(conn, sql)
    if isinstance(conn, AsyncConnection):
        return await conn.wait(operation)
    return conn.wait(operation)


def _execute(conn: AnyConnection, sql: str) -> PQGen[str | None]:
    encoding = conn.info.encoding
    conn.pgconn.send_query(sql.encode(encoding))
    results = yield from generators.execute(conn.pgconn)
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(result, encoding)
    value = results[-1].get_value(0, 0) if results[-1].ntuples else None
    return None if value is None else value.decode(encoding)
