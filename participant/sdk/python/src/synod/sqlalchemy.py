"""The integration for SQLAlchemy 2: PostgreSQL with psycopg 3 or asyncpg, and MySQL and MariaDB."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, cast

from sqlalchemy import Connection, Engine, event, text
from sqlalchemy.orm import Session, sessionmaker

from ._errors import UsageError
from ._io import run
from ._publish import PublishOptions, statement
from ._scope import Hook, require

# SQLAlchemy's asyncio extension needs greenlet, which is optional.
if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker

__all__ = ["async_publish", "async_session", "publish", "session"]

T = TypeVar("T")

_ENDED = "the work rolled back or closed its session; to undo a part of it, use `begin_nested`"


def session(bind: Engine | sessionmaker[Any], *, database: str | None = None) -> Session:
    """Return the current scope's session. `database` is its name at the agent, if it has several.

    The scope flushes, commits and closes it. Its objects then keep their loaded attributes.
    """
    factory = sessionmaker(bind) if isinstance(bind, Engine) else bind

    async def connect() -> _Branch:
        connection = _engine_of(factory).connect()
        return _Branch(connection, factory(bind=connection, **_SESSION_OPTIONS))

    return cast(Session, run(require(is_async=False).enlist(bind, database, connect)))


async def async_session(
    bind: "AsyncEngine | async_sessionmaker[Any]", *, database: str | None = None
) -> "AsyncSession":
    """Like `session`."""
    from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker

    factory = async_sessionmaker(bind) if isinstance(bind, AsyncEngine) else bind

    async def connect() -> _Branch:
        connection = await _engine_of(factory).connect()
        return _AsyncBranch(connection, factory(bind=connection, **_SESSION_OPTIONS))

    return cast("AsyncSession", await require(is_async=True).enlist(bind, database, connect))


def publish(session: Session | Connection, topic: str, body: object, **options: Unpack[PublishOptions]) -> None:
    """Publish a message if the session's transaction commits. A body other than bytes or str is sent as JSON."""
    bind = session if isinstance(session, Connection) else session.connection()
    sql, values = statement(_engine_name(bind), ":{}", topic, body, options)
    session.execute(text(sql), values)


async def async_publish(
    session: "AsyncSession | AsyncConnection", topic: str, body: object, **options: Unpack[PublishOptions]
) -> None:
    """Like `publish`."""
    await session.run_sync(lambda sync: publish(sync, topic, body, **options))


# The session's own commit only flushes. After the prepare, nothing can be loaded.
_SESSION_OPTIONS: dict[str, Any] = {
    "join_transaction_mode": "rollback_only",
    "expire_on_commit": False,
    "close_resets_only": False,
}


def _engine_name(bind: Any) -> str:
    dialect = bind.dialect
    if dialect.name in ("mysql", "mariadb"):
        return "mysql"
    if dialect.name == "postgresql" and dialect.driver in ("psycopg", "asyncpg"):
        return "postgres"
    raise UsageError(f"{dialect.name}+{dialect.driver} is not supported; use psycopg 3, asyncpg or a MySQL driver")


def _engine_of(factory: Any) -> Any:
    if not hasattr(factory, "kw"):
        raise UsageError(f"expected an engine or a sessionmaker, not a {type(factory).__name__}")
    engine = factory.kw.get("bind")
    if factory.kw.get("binds") or factory.kw.get("twophase") or not hasattr(engine, "connect"):
        raise UsageError(
            "the sessionmaker must be bound to one engine, without `binds` or `twophase`. A branch cannot be "
            "prepared inside an outer transaction; in tests, truncate the tables instead of rolling back"
        )
    _engine_name(engine)
    return engine


class _Branch:
    def __init__(self, connection: Connection, session: Session) -> None:
        self.handle: Any = session
        self.engine = _engine_name(connection)
        self._connection, self._session = connection, session
        self._is_working = self._is_flushing = self._has_ended = False
        self._after_commit: Any = ()

    async def run(self, sql: str) -> None:
        await self._call(lambda: self._run(sql))

    async def flush(self) -> list[Hook]:
        return await self._call(self._flush)

    async def close(self, *, failed: bool) -> None:
        await self._call(lambda: self._close(failed))

    def settle(self, *, aborted: bool) -> None:
        if aborted:
            # As `rollback` does. Otherwise a retry would take the objects for saved, and write nothing.
            self._root._restore_snapshot()
        else:
            self._session.commit()
        self._session.close()

    async def _call(self, function: Callable[[], T]) -> T:
        return function()

    def _run(self, sql: str) -> None:
        connection = self._connection
        if not self._is_working:
            self._begin()
        if connection.dialect.driver == "asyncpg":
            # SQLAlchemy would prepare the script as one statement.
            cast(Any, connection.connection.dbapi_connection).run_async(lambda driver: driver.execute(sql))
        else:
            connection.exec_driver_sql(sql, execution_options={"no_parameters": True}).close()

    def _begin(self) -> None:
        connection, session = self._connection, self._session
        if self.engine == "postgres":
            if cast(Any, connection.connection.dbapi_connection).autocommit:
                raise UsageError("an engine with the isolation level AUTOCOMMIT has no transaction to enlist")
            # The agent's script makes its own transaction writable. One that follows a stray ROLLBACK is not.
            connection.execution_options(postgresql_readonly=True)
        connection.begin()
        if connection.dialect.driver == "asyncpg":
            # BEGIN is sent only with the first statement, and never again.
            connection.exec_driver_sql("SET TRANSACTION READ WRITE")
            event.listen(connection, "before_cursor_execute", self._check_asyncpg)
        self._root = session.begin()
        event.listen(session, "after_begin", self._reject_other)
        session.connection()
        event.listen(connection, "begin", self._reject_end)
        event.listen(connection, "commit", self._reject_end)
        event.listen(connection, "rollback", self._on_rollback)
        event.listen(session, "before_commit", self._on_commit)
        # No public interface defers these listeners. They also fire for a savepoint.
        self._after_commit = session.dispatch.after_commit.for_modify(session.dispatch)
        session.dispatch.after_commit = _Deferred(self._after_commit)  # type: ignore[attr-defined]
        self._is_working = True

    def _flush(self) -> list[Hook]:
        if self._session.get_transaction() is not self._root or not self._root.is_active:
            raise UsageError(_ENDED)
        self._is_flushing = True
        # The first half of `commit`: its listeners and last flushes. The session then rejects statements.
        self._root._prepare_impl()
        return [partial(listener, self._session) for listener in self._after_commit]

    def _close(self, failed: bool) -> None:
        self._has_ended = not failed
        try:
            # The scripts have changed a MySQL session, and an XA transaction rejects ROLLBACK.
            if failed and self.engine == "mysql":
                self._connection.invalidate()
            if failed:
                with self._session:
                    self._session.rollback()
        finally:
            self._connection.close()

    def _on_commit(self, session: Session) -> None:
        if not self._is_flushing and not session.in_nested_transaction():
            raise UsageError("the scope commits this session; use `flush` to send its changes")

    def _on_rollback(self, connection: Connection) -> None:
        if self.engine == "mysql" and not self._has_ended:
            connection.invalidate()

    def _reject_end(self, connection: Connection) -> None:
        # After an error in a listener, SQLAlchemy would return the connection to its pool without a rollback.
        connection.invalidate()
        raise UsageError(_ENDED)

    def _reject_other(self, _: Session, __: object, connection: Connection) -> None:
        if connection is not self._connection:
            connection.invalidate()
            raise UsageError("this session may use only its own connection; do not override `get_bind`")

    def _check_asyncpg(self, connection: Connection, *_: object) -> None:
        if not cast(Any, connection.connection.driver_connection).is_in_transaction():
            raise UsageError(_ENDED)


class _Deferred:
    """Stands in for a session's listeners of one event. It accepts new ones, but calls none."""

    def __init__(self, listeners: Any) -> None:
        self._listeners = listeners

    def __call__(self, *_: object) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self._listeners, name)


class _AsyncBranch(_Branch):
    def __init__(self, connection: "AsyncConnection", session: "AsyncSession") -> None:
        super().__init__(cast(Connection, connection.sync_connection), session.sync_session)
        self.handle, self._async_connection = session, connection

    async def _call(self, function: Callable[[], T]) -> T:
        return await self._async_connection.run_sync(lambda _: function())
