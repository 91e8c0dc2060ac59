"""Runs the agent's scripts on a connection of mysqlclient, PyMySQL or an async driver that is derived from PyMySQL."""

import contextlib
import contextvars
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from .integration import run_blocking

__all__ = ["allows_multi_statements", "run_script", "run_script_in_thread"]

_CLIENT_MULTI_STATEMENTS = 1 << 16


def allows_multi_statements(conn: Any) -> bool:
    """Return the value for `Branch.allows_multi_statements`. It is false if the driver does not show its flags."""
    return bool(getattr(conn, "client_flag", 0) & _CLIENT_MULTI_STATEMENTS)


async def run_script(conn: Any, sql: str) -> str | None:
    """Implement `Branch.run` without a timeout."""
    cursor = await _maybe_await(conn.cursor())
    await _maybe_await(cursor.execute(sql))
    rows: Any = ()
    while True:
        if cursor.description:
            rows = await _maybe_await(cursor.fetchall())
        if not await _maybe_await(cursor.nextset()):
            break
    await _maybe_await(cursor.close())
    return str(rows[-1][0]) if rows else None


def run_script_in_thread(conn: Any, sql: str, timeout: float, *, abandon: Callable[[], None]) -> str | None:
    """Implement `Branch.run` with a timeout for a blocking driver, which cannot be interrupted.

    After the timeout, the thread keeps the connection and closes it later. `abandon` must then make the library forget
    the connection, without using or closing it.
    """
    result: Future[str | None] = Future()

    def execute() -> None:
        try:
            result.set_result(run_blocking(run_script(conn, sql)))
        except BaseException as error:
            result.set_exception(error)

    def close(_: object) -> None:
        with contextlib.suppress(Exception):
            conn.close()

    try:
        # The context tells the guards that this is a script, and not a local transaction.
        threading.Thread(target=contextvars.copy_context().run, args=[execute], name="synod", daemon=True).start()
        return result.result(timeout)
    finally:
        if not result.done():
            abandon()
            result.add_done_callback(close)


async def _maybe_await(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result
