"""The integration for SQLAlchemy 2: PostgreSQL with psycopg 3 or asyncpg, and MySQL and MariaDB."""

# ruff: noqa: UP037
# Public functions quote the names that only type checkers import, because `inspect.signature` evaluates the others.

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Unpack, overload

import sqlalchemy

from ..integration import require_version

require_version("SQLAlchemy", sqlalchemy.__version__, minimum=(2, 0, 22))

from sqlalchemy import Connection, Engine, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from .. import OutgoingMessage, UsageError
from ..integration import Publication, PublishManyOptions, PublishOptions, reject_in_scope, run_blocking, stand_in
from ._branch import branch_of
from ._drivers import engine_name
from ._engine import RegisteredEngine, before_detached_change, database_of, require_commit
from ._test_adapter import blocking_side, undo_on_rollback

# SQLAlchemy's asyncio extension needs greenlet, which is optional.
if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker

__all__ = [
    "async_enlist",
    "async_publish",
    "async_publish_many",
    "before_detached_change",
    "enlist",
    "publish",
    "publish_many",
    "register",
    "require_commit",
]


def register(engine: "Engine | AsyncEngine", *, database: str | None = None) -> None:
    """Register an engine, once, at startup. Inside a scope, it can then be used only through `enlist` or in `outside`.

    That includes the engines that `execution_options` derives from it. `database` is its name at the agent, if that
    has several. SQLite is accepted, but works only in test mode.
    """
    if _is_mock(engine):
        return
    sync_engine = getattr(engine, "sync_engine", engine)
    if type(sync_engine) is not Engine:
        raise UsageError(
            f"cannot register a {type(sync_engine).__name__}; register each engine behind it, "
            "as `create_engine` or `create_async_engine` returned it"
        )
    if database_of(sync_engine):
        raise UsageError(f"{sync_engine!r} is registered already; call `register` once, at startup")
    RegisteredEngine(sync_engine, database).install()


@overload
def enlist(bind: Engine) -> Session: ...


@overload
def enlist[S: Session](bind: Engine, *, class_: Callable[..., S]) -> S: ...


@overload
def enlist[S: Session](bind: sessionmaker[S]) -> S: ...


def enlist(bind: Any, *, class_: Any = Session) -> Any:
    """Return the current scope's session, given a registered engine or a `sessionmaker` that is bound to one.

    The scope flushes, commits and closes the session. Its objects then keep their attributes. Until then, its `commit`
    only flushes, `begin` creates a savepoint, and `rollback` fails the scope, as does a `close` with changes since the
    last `commit`.

    `class_` is a session class, such as SQLModel's, or a function that passes its keyword arguments to one.
    """
    if _is_mock(bind):
        return run_blocking(_enlist_mock(bind, class_))
    factory = bind if isinstance(bind, sessionmaker) else class_
    engine = _engine_of(bind) if isinstance(bind, sessionmaker) else bind
    if not isinstance(engine, Engine) and not _is_test_connection(engine):
        raise UsageError(f"`enlist` takes an Engine or a sessionmaker, not a {type(engine).__name__}")
    return run_blocking(_enlist(engine, factory))


@overload
async def async_enlist(bind: AsyncEngine) -> AsyncSession: ...


@overload
async def async_enlist[A: AsyncSession](bind: AsyncEngine, *, class_: type[A]) -> A: ...


@overload
async def async_enlist[A: AsyncSession](bind: async_sessionmaker[A]) -> A: ...


async def async_enlist(bind: Any, *, class_: Any = None) -> Any:
    """Like `enlist`."""
    from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker

    if _is_mock(bind):
        return await _enlist_mock(bind, class_ or AsyncSession)
    is_factory = isinstance(bind, async_sessionmaker | sessionmaker)
    engine = _engine_of(bind) if is_factory else bind
    if not isinstance(engine, AsyncEngine) and not _is_test_connection(engine):
        raise UsageError(f"`async_enlist` takes an AsyncEngine or an async_sessionmaker, not a {type(engine).__name__}")
    return await _enlist(engine, bind if is_factory else class_ or AsyncSession)


def publish(
    session: Session | scoped_session[Any] | Connection, topic: str, body: object, **options: Unpack[PublishOptions]
) -> None:
    """Publish a message if the session's transaction commits. A body other than bytes or str is sent as JSON."""
    _publish(session, Publication([(topic, body, options)]))


async def async_publish(
    session: "AsyncSession | AsyncConnection", topic: str, body: object, **options: Unpack[PublishOptions]
) -> None:
    """Like `publish`."""
    await _async_publish(session, Publication([(topic, body, options)]))


def publish_many(
    session: Session | scoped_session[Any] | Connection,
    messages: Iterable[OutgoingMessage],
    **options: Unpack[PublishManyOptions],
) -> None:
    """Like `publish`, for any number of messages in one statement. If one is invalid, none is published."""
    _publish(session, Publication.of_many(messages, options))


async def async_publish_many(
    session: "AsyncSession | AsyncConnection",
    messages: Iterable[OutgoingMessage],
    **options: Unpack[PublishManyOptions],
) -> None:
    """Like `publish_many`."""
    await _async_publish(session, Publication.of_many(messages, options))


def _publish(session: object, publication: Publication) -> None:
    if not publication:
        return
    replacement = stand_in()
    if replacement and replacement.is_mock(session):
        publication.record(replacement)
        return
    if isinstance(session, scoped_session):
        session = session()
    if not isinstance(session, Session | Connection):
        raise UsageError(f"`publish` takes a Session or a Connection, not a {type(session).__name__}")
    connection = session if isinstance(session, Connection) else session.connection()
    if branch := branch_of(connection):
        branch.uncommitted.has_writes = True
        branch.on_write()
    else:
        reject_in_scope(f"a {type(session).__name__} was given to `publish`")
    if replacement:
        undo_on_rollback(connection, publication.record(replacement))
        return
    sql, values = publication.statement(engine_name(connection.dialect), ":{}")
    session.execute(text(sql), values)
    database = database_of(connection)
    publication.send_hint(database.name if database else None)


async def _async_publish(session: AsyncSession | AsyncConnection, publication: Publication) -> None:
    if _is_mock(session):
        return _publish(session, publication)
    await session.run_sync(_publish, publication)


def _is_mock(value: object) -> bool:
    replacement = stand_in()
    return replacement is not None and replacement.is_mock(value)


def _is_test_connection(bind: object) -> bool:
    return stand_in() is not None and isinstance(blocking_side(bind), Connection)


async def _enlist_mock(bind: Any, session_class: Any) -> Any:
    """Return the session that the application would have created itself."""
    if replacement := stand_in():
        await replacement.enlist_mock()
    return session_class(bind) if isinstance(blocking_side(bind), Engine) or not callable(bind) else bind()


def _engine_of(factory: Any) -> Any:
    for option in ("binds", "twophase"):
        if factory.kw.get(option):
            raise UsageError(f"a sessionmaker with `{option}` is not supported; use a plain one for each engine")
    bind = factory.kw.get("bind")
    if bind is None:
        raise UsageError("the sessionmaker has no `bind`; bind it to a registered engine")
    if isinstance(getattr(bind, "sync_connection", bind), Connection) and not stand_in():
        raise UsageError(
            "the sessionmaker is bound to a Connection, but a branch needs one of its own; bind it to the engine, "
            "or in tests, turn on `synod.testing.TestMode`"
        )
    return bind


async def _enlist(engine: Any, factory: Any) -> Any:
    database = database_of(engine)
    if database is None:
        raise UsageError(
            f"the engine for {engine.engine.url} is not registered; call `synod.sqlalchemy.register` at startup; see "
            "https://synod.example/blob/main/coordinator/docs/develop/python/mistakes.md#forgetting-to-register-a-pool"
        )
    branch = await database.enlist(lambda timeout: database.open_branch(engine, factory, timeout))
    # Another factory or derived engine may have other options or listeners, such as a tenant's schema.
    if branch.bind is not engine or branch.factory is not factory:
        branch.reject(
            "this database is already enlisted through another sessionmaker, session class or derived engine, and a "
            "scope has one session per database; give `enlist` the same arguments each time, or pass the session on"
        )
    return branch.handle
