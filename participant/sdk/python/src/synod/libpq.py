"""Runs the agent's scripts on a connection of psycopg 3, for each integration that is built on that driver.

This uses `Connection.pgconn`. A cursor would first send `BEGIN`, which costs a round trip. It would also apply the
application's row factory, and might prepare the script.
"""

import asyncio
from typing import Any

import psycopg
from psycopg import AsyncConnection, Connection, errors, generators
from psycopg.abc import PQGen
from psycopg.pq import ExecStatus, TransactionStatus

from .integration import claim_connection, require_interfaces, require_tested_version, require_version

__all__ = ["begin_statements", "check_version", "evict", "run_script"]

require_version("psycopg", psycopg.__version__, minimum=(3, 2))

AnyConnection = Connection[Any] | AsyncConnection[Any]

# How many seconds `evict` waits for a running statement, whose connection the agent terminates after 1 s.
_STATEMENT_WAIT = 5.0


def check_version() -> None:
    """Call this in `register`. It raises unless psycopg has the private interfaces that the scripts and guards use."""
    require_tested_version("psycopg", psycopg.__version__, below=(3, 4))
    interfaces = [
        (Connection, "wait"),
        (AsyncConnection, "wait"),
        (errors, "error_from_result"),
        (generators, "execute"),
    ]
    require_interfaces("psycopg", psycopg.__version__, interfaces)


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
    claim_connection(conn)
    operation = _execute(conn, sql)
    if isinstance(conn, AsyncConnection):
        return await conn.wait(operation)
    return conn.wait(operation)


async def evict(conn: AnyConnection) -> None:
    """Implement `Branch.abandon` for a connection of psycopg_pool. Its borrower may still return it to `conn._pool`."""
    pool: Any = getattr(conn, "_pool", None)
    if pool is None:
        return
    # Closing a connection frees memory that a running statement uses.
    if isinstance(conn, AsyncConnection):
        async with asyncio.timeout(_STATEMENT_WAIT), conn.lock:
            conn.pgconn.finish()
        await pool.putconn(conn)
    else:
        if not conn.lock.acquire(timeout=_STATEMENT_WAIT):
            raise TimeoutError("a statement is still running on the connection")
        try:
            conn.pgconn.finish()
        finally:
            conn.lock.release()
        pool.putconn(conn)
    vars(conn)["_pool"] = _FormerPool()


class _FormerPool:
    """Stands for the pool of an evicted connection, which would reject a second return."""

    def putconn(self, conn: AnyConnection) -> None:
        pass


def _execute(conn: AnyConnection, sql: str) -> PQGen[str | None]:
    encoding = conn.info.encoding
    conn.pgconn.send_query(sql.encode(encoding))
    results = yield from generators.execute(conn.pgconn)
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            raise errors.error_from_result(result, encoding)
    value = results[-1].get_value(0, 0) if results[-1].ntuples else None
    return None if value is None else value.decode(encoding)
