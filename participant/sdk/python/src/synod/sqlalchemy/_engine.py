"""Rejects the use of a registered engine that is not enlisted."""

import contextlib
import functools
import math
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, cast

import sqlalchemy
from sqlalchemy import Connection, Dialect, Engine, NullPool, Pool, QueuePool, RootTransaction, event, inspect
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.orm import InstanceState, Mapper, Session, SessionTransaction, SessionTransactionOrigin, object_session
from sqlalchemy.orm.attributes import instance_state

from .. import SynodError, UsageError, in_scope
from ..integration import (
    Database,
    current_owner,
    on_object_created,
    reject_in_scope,
    require_interfaces,
    require_tested_version,
    stand_in,
    wrap_method,
)
from ._branch import SessionBranch, branch_of, pending_objects
from ._drivers import engine_name, intercept_driver
from ._test_adapter import LocalBranch, blocking_side

# The sessions that each request, task or thread has used. No guard sees a change that was made to an object before
# the scope and is still unflushed, so the scope inspects these sessions at its end.
_sessions: weakref.WeakKeyDictionary[object, weakref.WeakSet[Session]] = weakref.WeakKeyDictionary()
_sessions_lock = threading.Lock()

_change_listeners: weakref.WeakKeyDictionary[InstanceState[Any], Callable[[object], None]] = weakref.WeakKeyDictionary()

# The seconds for which the caller, if it is opening a branch, may wait for a connection.
_checkout_timeout = ContextVar("checkout_timeout", default=math.inf)


class RegisteredEngine(Database[SessionBranch]):
    def __init__(self, engine: Engine, name: str | None) -> None:
        _check_version(engine)
        max_connections = None
        # SQLite works only in test mode, which may not be on yet.
        if engine.dialect.name != "sqlite":
            # This rejects an unsupported driver at startup.
            engine_name(engine.dialect)
            max_connections = _max_connections(engine.pool)
        super().__init__(name, max_connections=max_connections, is_async=engine.dialect.is_async)
        self._engine = engine
        self._local_branches: weakref.WeakSet[LocalBranch] = weakref.WeakSet()
        # The `_transaction_depth` that a test's session had when it was passed to `TestMode.redirect`.
        self._test_depths: weakref.WeakKeyDictionary[Session, int] = weakref.WeakKeyDictionary()

    def install(self) -> None:
        _listen_to_orm()
        intercept_driver(self._engine)
        self._guard(self._engine)

    def accept_redirection(self, pool: object, target: object) -> bool:
        if blocking_side(pool) is not self._engine:
            return False
        target = blocking_side(target)
        if not isinstance(target, Engine | Connection | Session):
            raise UsageError(f"`redirect` takes a session, a connection or an engine, not a {type(target).__name__}")
        engine = (target.get_bind() if isinstance(target, Session) else target).engine
        if database_of(engine) is None:
            self._guard(engine)
        if isinstance(target, Session):
            self._test_depths[target] = _transaction_depth(target)
        return True

    @contextlib.contextmanager
    def suspend(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for branch in list(self._local_branches):
                stack.enter_context(branch.lend_connection())
            yield

    def _guard(self, engine: Engine) -> None:
        # A listener for any of the engine's events would make each statement about 10% slower.
        self._guard_pool(engine.pool)
        for name in ("do_execute", "do_execute_no_params", "do_executemany"):
            self._guard_statements(engine.dialect, name)

    async def open_branch(self, bind: Any, factory: Any, timeout: float) -> SessionBranch:
        token = _checkout_timeout.set(timeout)
        try:
            if replacement := stand_in():
                branch = LocalBranch(bind, factory, self._redirection() or bind)
                await branch.connect(replacement)
                self._local_branches.add(branch)
                return branch
            return await SessionBranch.open(bind, factory)
        finally:
            _checkout_timeout.reset(token)

    def _redirection(self) -> Any:
        """Return the session, connection or engine that a test has passed in place of this engine."""
        replacement = stand_in()
        return blocking_side(replacement.redirection(self)) if replacement else None

    def check_opening(self) -> None:
        for session in _own_sessions():
            test_depth = self._test_depths.get(session, 0) if session is self._redirection() else 0
            if _transaction_depth(session) <= test_depth:
                continue
            if session.bind is not None and not branch_of(session.bind) and database_of(session.bind) is self:
                raise UsageError(
                    "a scope was opened inside a session's `begin` or `begin_nested`, whose rollback could not undo "
                    "it; open the scope first, and use the session that `enlist` returns. If the transaction is a "
                    "test's, pass its session to `TestMode.redirect` after it has begun; see "
                    "https://synod.example/blob/main/coordinator/docs/develop/python/mistakes.md#opening-a-scope-inside-a-local-transaction"
                )

    def check_work(self, arguments: Sequence[object]) -> None:
        sessions = _own_sessions()
        sessions.update(filter(None, map(_session_of, arguments)))
        for session in sessions - {self._redirection()}:
            if branch_of(session.bind):
                continue
            for instance in pending_objects(session):
                if _unenlisted_database(session, instance) is self:
                    reject_in_scope(f"a session held changes to a {type(instance).__name__}")

    def _guard_pool(self, pool: Pool) -> Pool:
        """Check before the wait for a connection. The pool's `checkout` event fires only after it."""

        def guarded_connect(connect: Callable[[], Any]) -> Any:
            self.check_unenlisted()
            return connect()

        wrap_method(pool, "connect", guarded_connect)
        # The engine's `dispose` replaces its pool.
        wrap_method(pool, "recreate", lambda recreate: self._guard_pool(recreate()))
        vars(pool)["_synod_database"] = self
        # An async checkout is cancelled instead.
        if isinstance(pool, QueuePool) and not self.is_async:
            _limit_checkouts(pool)
        return pool

    def _guard_statements(self, dialect: Dialect, name: str) -> None:
        own = vars(dialect).get(name)

        def guarded(*args: Any, **kwargs: Any) -> None:
            # SQLAlchemy passes the execution context last.
            is_checked = self.needs_checks() and not _is_in_branch(kwargs.get("context", args[-1]))
            if is_checked:
                self.check_unenlisted()
            if own:
                own(*args, **kwargs)
            else:
                getattr(type(dialect), name)(dialect, *args, **kwargs)
            if is_checked:
                self.check_outside_deadline()

        vars(dialect)[name] = guarded


def _is_in_branch(execution_context: object) -> bool:
    return branch_of(getattr(execution_context, "root_connection", None)) is not None


def _check_commit(commit: Callable[[RootTransaction], None], transaction: RootTransaction) -> None:
    connection = transaction.connection
    database = database_of(connection)
    if database and database.needs_checks() and transaction.is_active and not branch_of(connection):
        try:
            database.check_unenlisted()
            database.check_outside_deadline()
        except SynodError:
            # The application may catch the error, and commit again after the scope.
            connection.invalidate()
            raise
    commit(transaction)


def database_of(bind: Any) -> RegisteredEngine | None:
    """Return the registration of an engine, a derived engine or a connection."""
    return getattr(bind.engine.pool, "_synod_database", None)


def before_detached_change(instance: object, listener: Callable[[object], None]) -> None:
    """Call `listener(instance)` once, before an object is next changed while it has no session.

    This is for an integration that replaces the application's session, and so must move objects to the next one.
    """
    _change_listeners[instance_state(instance)] = listener


def require_commit(session: Session, message: str) -> None:
    """Make the scope fail with `message` if its enlisted session ends with changes since the last `commit`.

    This is for an integration that replaces a session whose uncommitted changes the framework would discard.
    """
    if branch := branch_of(session.bind):
        branch.uncommitted_error = message


def _check_version(engine: Engine) -> None:
    """No public interface splits a session's commit in two, or returns the limit of a pool."""
    require_tested_version("SQLAlchemy", sqlalchemy.__version__, below=(2, 2))
    with Session() as session:
        interfaces = [
            (engine.dialect, "do_execute_no_params do_rollback"),
            (InstanceState, "_modified_event"),
            (session, "_delete_impl dispatch"),
            (session.dispatch.after_commit, "for_modify"),
            (SessionTransaction, "_prepare_impl _restore_snapshot"),
        ]
    if isinstance(engine.pool, QueuePool):
        interfaces.append((engine.pool, "_max_overflow _pool"))
    if engine.dialect.driver == "asyncpg":
        from sqlalchemy.dialects.postgresql.asyncpg import AsyncAdapt_asyncpg_connection

        interfaces.append((AsyncAdapt_asyncpg_connection, "autocommit isolation_level"))
    require_interfaces("SQLAlchemy", sqlalchemy.__version__, interfaces)
    if engine.dialect.driver == "psycopg":
        from .. import libpq

        libpq.check_version()


def _limit_checkouts(pool: QueuePool) -> None:
    """Apply `_checkout_timeout` to the pool's queue. SQLAlchemy has only one timeout for all callers."""

    def limited_get(get: Callable[..., Any], block: bool = True, timeout: float | None = None) -> Any:
        limit = min(math.inf if timeout is None else timeout, _checkout_timeout.get())
        return get(block, None if limit == math.inf else limit)

    wrap_method(pool._pool, "get", limited_get)


def _max_connections(pool: Pool) -> int | None:
    if isinstance(pool, NullPool):
        return None
    if not isinstance(pool, QueuePool):
        raise UsageError(f"an engine with a {type(pool).__name__} is not supported; use a QueuePool or a NullPool")
    return None if pool._max_overflow < 0 else pool.size() + pool._max_overflow


@functools.cache
def _listen_to_orm() -> None:
    event.listen(Session, "after_transaction_create", _remember_session)
    event.listen(Session, "before_attach", _check_change)
    event.listen(Mapper, "init", lambda instance, *_: on_object_created(instance))
    wrap_method(RootTransaction, "commit", _check_commit)
    _intercept_changes()


def _intercept_changes() -> None:
    """Check assignments and deletions. They send no statement, and their session could commit them after the scope."""
    mark_modified = InstanceState._modified_event
    delete = Session._delete_impl

    def checked_mark_modified(state: InstanceState[Any], *args: Any, **kwargs: Any) -> None:
        if state.detached and state.object is not None and (listener := _change_listeners.pop(state, None)):
            listener(state.object)
        if in_scope() and state.session is not None and state.object is not None:
            _check_change(state.session, state.object)
        mark_modified(state, *args, **kwargs)

    def checked_delete(session: Session, state: InstanceState[Any], *args: Any, **kwargs: Any) -> None:
        _check_change(session, state.object)
        delete(session, state, *args, **kwargs)

    # SQLAlchemy has no event for a deletion before its flush, and none that covers every attribute.
    InstanceState._modified_event = checked_mark_modified  # type: ignore[method-assign, assignment]
    Session._delete_impl = checked_delete  # type: ignore[method-assign, assignment]


def _remember_session(session: Session, _: object) -> None:
    # While the test mode lends a branch's connection to `outside`, its session would look like the application's own.
    if branch_of(session.bind):
        return
    with _sessions_lock:
        _sessions.setdefault(current_owner(), weakref.WeakSet()).add(session)


def _own_sessions() -> set[Session]:
    with _sessions_lock:
        return set(_sessions.get(current_owner(), ()))


def _transaction_depth(session: Session) -> int:
    """Return the number of a session's open transactions and savepoints, or 0 if it has begun none explicitly.

    Any read begins a transaction implicitly, which does not show that the application relies on one.
    """
    root = session.get_transaction()
    # While its `after_commit` listeners run, a session still has the transaction that has ended.
    if root is None or not root.is_active:
        return 0
    transaction: SessionTransaction | None = session.get_nested_transaction() or root
    if transaction is root and root.origin is SessionTransactionOrigin.AUTOBEGIN:
        return 0
    depth = 0
    while transaction:
        depth += 1
        transaction = transaction.parent
    return depth


def _check_change(session: Session, instance: object) -> None:
    if not in_scope():
        return
    # A rollback attaches deleted objects again.
    if session.is_active and (branch := branch_of(session.bind)):
        branch.on_write()
    if _unenlisted_database(session, instance):
        reject_in_scope(f"a session was given a change to a {type(instance).__name__}")


def _unenlisted_database(session: Session, instance: object) -> RegisteredEngine | None:
    """Return the registered engine to which a session would write an object outside any branch."""
    try:
        bind = session.get_bind(inspect(type(instance)))
    except UnboundExecutionError:
        return None
    return None if branch_of(bind) else database_of(bind)


def _session_of(argument: object) -> Session | None:
    # Ordinary attribute access would evaluate a lazy object, such as Django's `request.user`.
    if issubclass(type(argument), Session):
        return cast(Session, argument)
    if inspect(type(argument), raiseerr=False) is not None:
        return object_session(argument)
    return None
