"""The integration for psycopg 3 and its pools."""

import inspect
import weakref
from typing import Any, Unpack, cast

from psycopg import AsyncConnection, Connection
from psycopg.pq import TransactionStatus
from psycopg_pool import AsyncConnectionPool, ConnectionPool

from ._errors import UsageError
from ._io import run
from ._publish import PublishOptions, statement
from ._scope import Hook, require

__all__ = ["async_connection", "async_publish", "connection", "publish"]


def connection(pool: ConnectionPool[Any], *, database: str | None = None) -> Connection[Any]:
    """Return the current scope's connection from this pool. `database` is its name at the agent, if it has several.

    The connection offers `execute`, `cursor` and `transaction` (a savepoint) until the scope ends.
    """
    scope = require(is_async=False)
    enlisting = scope.enlist(pool, database, lambda: _Branch.open(pool, scope.remaining))
    return cast(Connection[Any], run(enlisting))


async def async_connection(pool: AsyncConnectionPool[Any], *, database: str | None = None) -> AsyncConnection[Any]:
    """Like `connection`."""
    scope = require(is_async=True)
    enlisting = scope.enlist(pool, database, lambda: _Branch.open(pool, scope.remaining))
    return cast(AsyncConnection[Any], await enlisting)


def publish(conn: Connection[Any], topic: str, body: object, **options: Unpack[PublishOptions]) -> None:
    """Publish a message if the connection's transaction commits. A body other than bytes or str is sent as JSON."""
    sql, values = statement("postgres", "%({})s", topic, body, options)
    conn.execute(sql.encode(), values)


async def async_publish(
    conn: AsyncConnection[Any], topic: str, body: object, **options: Unpack[PublishOptions]
) -> None:
    """Like `publish`."""
    sql, values = statement("postgres", "%({})s", topic, body, options)
    await conn.execute(sql.encode(), values)


async def _settle(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


class _Handle:
    """Keeps the connection from ending its transaction, and from being used after it."""

    def __init__(self, conn: Any) -> None:
        self._conn = conn
        self._cursors: weakref.WeakSet[Any] = weakref.WeakSet()

    def __getattr__(self, name: str) -> Any:
        if self._conn is None:
            raise UsageError("the transaction of this connection has ended")
        if name in ("adapters", "info", "row_factory", "transaction"):
            return getattr(self._conn, name)
        if hasattr(self._conn, name) and not name.startswith("_"):
            raise UsageError(f"`{name}` is not available in a scope; use `execute`, `cursor` or `transaction`")
        raise AttributeError(name)

    def __setattr__(self, name: str, value: object) -> None:
        if not name.startswith("_"):
            raise UsageError(
                f"`{name}` cannot be set in a transaction; set it on a cursor, or in the pool's `configure`"
            )
        super().__setattr__(name, value)

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        _ = self.info
        self._cursors.add(cursor := self._conn.cursor(*args, **kwargs))
        return cursor

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        return self.cursor().execute(*args, **kwargs)

    async def _revoke(self) -> None:
        self._conn = None
        for cursor in list(self._cursors):
            await _settle(cursor.close())


class _Branch:
    engine = "postgres"

    def __init__(self, pool: Any, conn: Any) -> None:
        self._pool, self._conn, self._modes = pool, conn, (conn.autocommit, conn.read_only)
        self.handle = _Handle(conn)

    @classmethod
    async def open(cls, pool: Any, timeout: float) -> "_Branch":
        branch = cls(pool, await _settle(pool.getconn(min(timeout, pool.timeout))))
        try:
            # The agent's script makes its own transaction writable. One that follows a stray ROLLBACK is not.
            await branch._set_modes(False, True)
        except BaseException:
            await branch.close(failed=True)
            raise
        return branch

    async def run(self, sql: str) -> None:
        await _settle(self._conn.execute(sql, prepare=False))

    async def flush(self) -> list[Hook]:
        await self.handle._revoke()
        return []

    async def close(self, *, failed: bool) -> None:
        is_clean = False
        try:
            await self.handle._revoke()
            if failed:
                await _settle(self._conn.rollback())
            await self._set_modes(*self._modes)
            is_clean = self._conn.info.transaction_status == TransactionStatus.IDLE
        finally:
            if not is_clean:
                await _settle(self._conn.close())
            await _settle(self._pool.putconn(self._conn))

    def settle(self, *, aborted: bool) -> None:
        pass

    async def _set_modes(self, autocommit: bool, read_only: bool | None) -> None:
        await _settle(self._conn.set_autocommit(autocommit))
        await _settle(self._conn.set_read_only(read_only))
