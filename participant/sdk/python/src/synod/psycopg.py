"""The integration for psycopg 3 and its pools."""

import contextlib
import functools
import inspect
import itertools
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import Any, Literal, Self, Unpack, cast

from psycopg import AsyncConnection, Connection, Error
from psycopg.pq import TransactionStatus
from psycopg_pool import AsyncConnectionPool, ConnectionPool

from . import OutgoingMessage, UsageError, in_scope, libpq
from .integration import (
    Branch,
    Database,
    Hook,
    Publication,
    PublishManyOptions,
    PublishOptions,
    StandIn,
    claim_connection,
    reject_in_scope,
    run_blocking,
    stand_in,
    wrap_method,
)

__all__ = ["async_enlist", "async_publish", "async_publish_many", "enlist", "publish", "publish_many", "register"]

# The name at the agent of the database of each connection that a registered pool has lent.
_database_names: weakref.WeakKeyDictionary[object, str | None] = weakref.WeakKeyDictionary()


def register(pool: ConnectionPool[Any] | AsyncConnectionPool[Any], *, database: str | None = None) -> None:
    """Register a pool, once, at startup. Inside a scope, it can then be used only through `enlist` or in `outside`.

    `database` is its name at the agent, if that has several.
    """
    libpq.check_version()
    if (replacement := stand_in()) and replacement.is_mock(pool):
        return
    if not isinstance(pool, ConnectionPool | AsyncConnectionPool):
        raise UsageError(f"cannot register a {type(pool).__name__}; register each psycopg_pool pool behind it")
    if "_synod_database" in vars(pool):
        raise UsageError(f"the pool {pool.name!r} is registered already; call `register` once, at startup")
    vars(pool)["_synod_database"] = _RegisteredPool(pool, database)


def enlist(pool: ConnectionPool[Any]) -> Connection[Any]:
    """Return the current scope's connection from a registered pool. It works until the scope ends.

    Its `transaction` is a savepoint, its `commit` does nothing, and its `rollback` fails the scope.
    """
    return cast(Connection[Any], run_blocking(_enlist(pool, is_async=False)))


async def async_enlist(pool: AsyncConnectionPool[Any]) -> AsyncConnection[Any]:
    """Like `enlist`."""
    return cast(AsyncConnection[Any], await _enlist(pool, is_async=True))


def publish(conn: Connection[Any], topic: str, body: object, **options: Unpack[PublishOptions]) -> None:
    """Publish a message if the connection's transaction commits. A body other than bytes or str is sent as JSON."""
    run_blocking(_publish(conn, Connection, Publication([(topic, body, options)])))


async def async_publish(
    conn: AsyncConnection[Any], topic: str, body: object, **options: Unpack[PublishOptions]
) -> None:
    """Like `publish`."""
    await _publish(conn, AsyncConnection, Publication([(topic, body, options)]))


def publish_many(
    conn: Connection[Any], messages: Iterable[OutgoingMessage], **options: Unpack[PublishManyOptions]
) -> None:
    """Like `publish`, for any number of messages in one statement. If one is invalid, none is published."""
    run_blocking(_publish(conn, Connection, Publication.of_many(messages, options)))


async def async_publish_many(
    conn: AsyncConnection[Any], messages: Iterable[OutgoingMessage], **options: Unpack[PublishManyOptions]
) -> None:
    """Like `publish_many`."""
    await _publish(conn, AsyncConnection, Publication.of_many(messages, options))


async def _publish(conn: Any, expected: type, publication: Publication) -> None:
    if not publication:
        return
    replacement = stand_in()
    if replacement and replacement.is_mock(conn):
        publication.record(replacement)
        return
    _check_publisher(conn, expected)
    if replacement:
        await _undo_on_rollback(conn, publication.record(replacement))
        return
    sql, values = publication.statement("postgres", "%({})s")
    await _maybe_await(conn.execute(sql.encode(), values))
    pooled = conn._branch.conn if isinstance(conn, _Handle) else conn
    publication.send_hint(_database_names.get(pooled))


def _check_publisher(conn: object, expected: type) -> None:
    if not isinstance(conn, _Handle):
        reject_in_scope(f"a {type(conn).__name__} was given to `publish`")
    if not isinstance(conn, expected):
        raise UsageError(
            f"cannot publish on a {conn.__class__.__name__}; `publish` takes a Connection, "
            "and `async_publish` an AsyncConnection"
        )


async def _enlist(pool: Any, *, is_async: bool) -> Any:
    replacement = stand_in()
    if replacement and replacement.is_mock(pool):
        await replacement.enlist_mock()
        return await pool.connection().__aenter__() if is_async else pool.connection().__enter__()
    database: _RegisteredPool | None = getattr(pool, "__dict__", {}).get("_synod_database")
    if database is None:
        raise UsageError(
            f"this {type(pool).__name__} is not registered; call `synod.psycopg.register` at startup; see "
            "https://synod.example/blob/main/coordinator/docs/develop/python/mistakes.md#forgetting-to-register-a-pool"
        )
    if database.is_async != is_async:
        raise UsageError("`enlist` takes a ConnectionPool, and `async_enlist` an AsyncConnectionPool")
    open_branch = functools.partial(_LocalBranch.open_local, replacement) if replacement else _PsycopgBranch.open
    branch = await database.enlist(functools.partial(open_branch, pool))
    return branch.handle


async def _maybe_await(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


class _RegisteredPool(Database["_PsycopgBranch"]):
    """Guards a pool, and each connection while the application has it. The pool's own maintenance is not affected.

    The guards rely on every operation of a connection and its cursors passing through `Connection.wait`.
    """

    def __init__(self, pool: Any, name: str | None) -> None:
        super().__init__(name, max_connections=pool.max_size or None, is_async=isinstance(pool, AsyncConnectionPool))
        self._connections: weakref.WeakSet[object] = weakref.WeakSet()
        wrap_method(pool, "getconn", self._async_get if self.is_async else self._get)
        wrap_method(pool, "putconn", self._put)

    def accept_redirection(self, pool: object, target: object) -> bool:
        if getattr(pool, "__dict__", {}).get("_synod_database") is not self:
            return False
        if not isinstance(target, AsyncConnection if self.is_async else Connection):
            raise UsageError(f"`redirect` takes a connection in place of a pool, not a {type(target).__name__}")
        return True

    def has_lent_to_application(self, connection: object) -> bool:
        replacement = stand_in()
        return connection in self._connections and not (replacement and replacement.redirection(self) is connection)

    def _get(self, getconn: Callable[..., Any], timeout: float | None = None) -> Any:
        self.check_unenlisted()
        return self._guard(getconn(timeout))

    async def _async_get(self, getconn: Callable[..., Any], timeout: float | None = None) -> Any:
        self.check_unenlisted()
        return self._guard(await getconn(timeout))

    def _put(self, putconn: Callable[..., Any], conn: Any) -> Any:
        vars(conn).pop("wait", None)
        vars(conn).pop("_synod_branch", None)
        return putconn(conn)

    def _guard(self, conn: Any) -> Any:
        def cancel() -> None:
            if conn.info.transaction_status == TransactionStatus.ACTIVE:
                conn.cancel_safe()

        def wait(*args: Any, **kwargs: Any) -> Any:
            if not self.needs_checks():
                return type(conn).wait(conn, *args, **kwargs)
            self.check_unenlisted()
            # An async statement is cancelled with its task at the deadline.
            with contextlib.nullcontext() if self.is_async else self.outside_deadline(cancel):
                return type(conn).wait(conn, *args, **kwargs)

        conn.wait = wait
        self._connections.add(conn)
        _database_names[conn] = self.name
        return conn


class _PsycopgBranch(Branch):
    def __init__(self, pool: Any, engine: Literal["postgres", "local"] = "postgres") -> None:
        super().__init__(engine)
        self.conn: Any = None
        self.cursors: weakref.WeakSet[Any] = weakref.WeakSet()
        self.handle = _AsyncHandle(self) if isinstance(pool, AsyncConnectionPool) else _BlockingHandle(self)
        self._pool = pool
        self._had_autocommit = False
        self._is_evicted = False

    @classmethod
    async def open(cls, pool: Any, timeout: float) -> Self:
        branch = cls(pool)
        conn = branch.conn = await _maybe_await(pool.getconn(min(timeout, pool.timeout)))
        conn.wait = branch._wait
        conn._synod_branch = branch
        branch._had_autocommit = conn.autocommit
        try:
            await branch._set_autocommit(False)
        except BaseException:
            await branch.close(failed=True)
            raise
        return branch

    async def begin(self) -> list[str]:
        return libpq.begin_statements(self.conn)

    async def run(self, sql: str, *, timeout: float | None) -> str | None:
        return await libpq.run_script(self.conn, sql)

    async def finish(self) -> list[Hook]:
        await self._close_cursors()
        return []

    async def abandon(self) -> None:
        await libpq.evict(self.conn)
        self._is_evicted = True

    async def close(self, *, failed: bool) -> None:
        if self._is_evicted:
            return
        is_clean = False
        try:
            if self.must_destroy:
                return
            await self._close_cursors()
            if failed:
                await _maybe_await(self.conn.rollback())
            await self._set_autocommit(self._had_autocommit)
            is_clean = self.conn.pgconn.transaction_status == TransactionStatus.IDLE and not self.is_shared
        finally:
            if not is_clean:
                await _maybe_await(self.conn.close())
            await _maybe_await(self._pool.putconn(self.conn))

    @contextlib.contextmanager
    def savepoint(self) -> Iterator[Callable[[Any], None]]:
        """Report a savepoint to the scope. It counts as rolled back unless the block passes it to the callback."""
        is_released = False

        def on_success(transaction: Any) -> None:
            nonlocal is_released
            is_released = not transaction.force_rollback

        self.check_statement()
        self.on_savepoint_begin()
        try:
            yield on_success
        except GeneratorExit:
            # The garbage collector is closing a block that the application entered and never left.
            self.prevent_commit(UsageError("a local transaction was left open; use `transaction` in a `with` block"))
            raise
        finally:
            self.on_savepoint_end(rolled_back=not is_released)

    def _wait(self, *args: Any, **kwargs: Any) -> Any:
        self.check_statement()
        # After a stray ROLLBACK, the driver would begin a transaction that the work could commit.
        if self.conn.pgconn.transaction_status == TransactionStatus.IDLE and in_scope():
            self.reject("the work ended its local transaction with SQL; use `with conn.transaction():`")
        wait = functools.partial(type(self.conn).wait, self.conn, *args, **kwargs)
        return self._after_lock(wait) if isinstance(self.conn, AsyncConnection) else wait()

    async def _after_lock(self, wait: Callable[[], Awaitable[Any]]) -> Any:
        await self.wait_for_lock()
        return await wait()

    async def _close_cursors(self) -> None:
        for cursor in list(self.cursors):
            await _maybe_await(cursor.close())

    async def _set_autocommit(self, value: bool) -> None:
        if self.conn.autocommit != value:
            await _maybe_await(self.conn.set_autocommit(value))


class _LocalBranch(_PsycopgBranch):
    """The adapter for the test mode, in which a scope is a `transaction` block."""

    def __init__(self, pool: Any, conn: Any, stand_in: StandIn, *, is_pooled: bool) -> None:
        super().__init__(pool, "local")
        self.conn = conn
        self._is_pooled = is_pooled
        self._block = contextlib.AsyncExitStack()
        self._transaction: Any = None
        self._complete = stand_in.hold(self._leave_block)
        self._previous_wait = conn.wait
        conn.wait = self._wait
        conn._synod_branch = self

    @classmethod
    async def open_local(cls, stand_in: StandIn, pool: Any, timeout: float) -> Self:
        if conn := stand_in.redirection(vars(pool)["_synod_database"]):
            if "_synod_branch" in vars(conn):
                raise UsageError("the test's connection already has a scope; do not redirect, or stub the callee")
            return cls(pool, conn, stand_in, is_pooled=False)
        return cls(pool, await _maybe_await(pool.getconn(min(timeout, pool.timeout))), stand_in, is_pooled=True)

    async def begin(self) -> list[str]:
        claim_connection(self.conn)
        if not self._is_pooled:
            # Without autocommit, this begins the transaction that the test will roll back, if it has not begun yet.
            await _maybe_await(self.conn.execute("SELECT 1"))
        block = self.conn.transaction()
        is_async = isinstance(self.conn, AsyncConnection)
        enter: Any = self._block.enter_async_context if is_async else self._block.enter_context
        self._transaction = await _maybe_await(enter(block))
        return []

    async def close(self, *, failed: bool) -> None:
        try:
            await self._close_cursors()
        finally:
            self.conn.wait = self._previous_wait
            del self.conn._synod_branch
            if failed:
                await self._complete(False)

    async def _leave_block(self, commit: bool) -> None:
        try:
            if self._transaction:
                self._transaction.force_rollback = not commit
                await self._block.aclose()
        finally:
            if self._is_pooled:
                await _maybe_await(self._pool.putconn(self.conn))


# psycopg reports no rollbacks. So in test mode, each message adds its number to a setting, which a rollback restores.
_MESSAGES = "synod.test_messages"
_message_numbers = itertools.count(1)


async def _undo_on_rollback(conn: Any, undo: Callable[[], None]) -> None:
    """Call `undo` if the connection's transaction rolls back, or a savepoint that is open now."""
    _check_messages_after_each_operation()
    number = str(next(_message_numbers))
    numbers = f"concat_ws(' ', current_setting('{_MESSAGES}', true), {number})"
    try:
        await _maybe_await(conn.execute(f"SELECT set_config('{_MESSAGES}', {numbers}, false)"))
    except BaseException:
        undo()
        raise
    if conn.info.transaction_status != TransactionStatus.IDLE:
        vars(conn.connection).setdefault("_synod_undo_log", {})[number] = undo


@functools.cache
def _check_messages_after_each_operation() -> None:
    async def wait_and_check(wait: Callable[..., Any], conn: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            result = await _maybe_await(wait(conn, *args, **kwargs))
        except Error:
            # A commit that fails has rolled back.
            await check(conn)
            raise
        await check(conn)
        return result

    async def check(conn: Any) -> None:
        status = conn.info.transaction_status
        can_query = status in (TransactionStatus.IDLE, TransactionStatus.INTRANS) and not conn.pgconn.pipeline_status
        if can_query and (log := vars(conn).pop("_synod_undo_log", None)):
            kept = await libpq.run_script(conn, f"SELECT current_setting('{_MESSAGES}')") or ""
            for number in log.keys() - kept.split():
                log.pop(number)()
            if status == TransactionStatus.INTRANS:
                vars(conn)["_synod_undo_log"] = log

    def undo_and_close(close: Callable[..., Any], conn: Any) -> Any:
        for undo in vars(conn).pop("_synod_undo_log", {}).values():
            undo()
        return close(conn)

    wrap_method(Connection, "wait", lambda *args, **kwargs: run_blocking(wait_and_check(*args, **kwargs)))
    wrap_method(AsyncConnection, "wait", wait_and_check)
    for connection_class in (Connection, AsyncConnection):
        wrap_method(connection_class, "close", undo_and_close)


@functools.cache
def _with_sql_check(cursor_class: Any) -> type:
    """Return a subclass that checks its SQL. psycopg's cursors have slots, so one cannot be given another method."""

    def execute(cursor: Any, query: object, *args: Any, **kwargs: Any) -> Any:
        if branch := getattr(cursor.connection, "_synod_branch", None):
            branch.check_sql(query)
        return cursor_class.execute(cursor, query, *args, **kwargs)

    return type(cursor_class.__name__, (cursor_class,), {"__slots__": (), "execute": execute})


class _Handle:
    """Stands in for the connection. It cannot end the transaction, or be used after the scope."""

    _ATTRIBUTES = ("adapters", "autocommit", "broken", "closed", "info", "isolation_level", "row_factory")

    def __init__(self, branch: _PsycopgBranch) -> None:
        self._branch = branch

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Pass the application's `isinstance` checks."""
        return type(self._branch.conn)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(self._branch.conn, name):
            raise AttributeError(name)
        self._branch.check_statement()
        if name not in self._ATTRIBUTES:
            raise UsageError(f"`{name}` is not available in a scope; use `execute`, `cursor` or `transaction`")
        return getattr(self._branch.conn, name)

    def __setattr__(self, name: str, value: object) -> None:
        if not name.startswith("_"):
            raise UsageError(
                f"`{name}` cannot be set in a transaction; set it on a cursor, or in the pool's `configure`"
            )
        super().__setattr__(name, value)

    @property
    def connection(self) -> Any:
        """The underlying connection, which `psycopg.sql` needs for quoting."""
        self._branch.check_statement()
        return self._branch.conn

    def cursor(self, *args: Any, **kwargs: Any) -> Any:
        cursor = self.connection.cursor(*args, **kwargs)
        cursor.__class__ = _with_sql_check(cursor.__class__)
        self._branch.cursors.add(cursor)
        return cursor

    def execute(self, *args: Any, **kwargs: Any) -> Any:
        return self.cursor().execute(*args, **kwargs)

    def _roll_back(self) -> None:
        message = "the work rolled back its enlisted connection; to undo only a part, use `with conn.transaction():`"
        self._branch.prevent_commit(UsageError(message))


class _BlockingHandle(_Handle):
    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type | None, *_: object) -> None:
        if error_type:
            self._roll_back()

    def commit(self) -> None:
        self._branch.check_statement()

    def rollback(self) -> None:
        self._roll_back()

    @contextlib.contextmanager
    def transaction(self, *args: Any, **kwargs: Any) -> Iterator[Any]:
        with self._branch.savepoint() as on_success, self.connection.transaction(*args, **kwargs) as transaction:
            yield transaction
            on_success(transaction)


class _AsyncHandle(_Handle):
    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: type | None, *_: object) -> None:
        if error_type:
            self._roll_back()

    async def commit(self) -> None:
        self._branch.check_statement()

    async def rollback(self) -> None:
        self._roll_back()

    @contextlib.asynccontextmanager
    async def transaction(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        with self._branch.savepoint() as on_success:
            async with self.connection.transaction(*args, **kwargs) as transaction:
                yield transaction
                on_success(transaction)
