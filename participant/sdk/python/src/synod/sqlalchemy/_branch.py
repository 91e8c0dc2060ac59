"""A branch whose handle is a session of the application's own class."""

import contextlib
import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Literal, Self, cast

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction
from sqlalchemy.orm.exc import ObjectDeletedError

from .. import UsageError, in_scope
from ..integration import (
    Branch,
    EngineName,
    FunctionCalls,
    Hook,
    check_object_saved,
    claim_connection,
    may_write,
    run_blocking,
    unknown_functions,
    watch_savepoints,
)
from ._drivers import Driver, MySqlDriver, driver_for, engine_name

ENDED = "the work ended the transaction of its enlisted session; to undo only a part of it, use `begin_nested`"


def branch_of(connection: object) -> SessionBranch | None:
    return getattr(connection, "_synod_branch", None)


def pending_objects(session: Session) -> list[object]:
    return [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]


@dataclasses.dataclass
class _Uncommitted:
    """What the application has sent since it last called `commit`."""

    has_writes: bool = False
    calls: FunctionCalls | None = None

    def clear(self) -> None:
        self.has_writes = False
        self.calls = None

    def roll_back_to(self, before: _Uncommitted) -> None:
        self.has_writes &= before.has_writes
        if self.calls is not before.calls:
            self.calls = None


class SessionBranch(Branch):
    _connection: Connection
    _driver: Driver
    _session: Session
    _root: SessionTransaction

    def __init__(self, bind: Any, factory: Any, engine: EngineName | Literal["local"]) -> None:
        super().__init__(engine)
        self.bind = bind
        self.factory = factory
        # A Session or an AsyncSession.
        self.handle: Any = None
        self.uncommitted = _Uncommitted()
        # If it is set, the scope fails with this message unless the application has called `commit`.
        self.uncommitted_error: str | None = None
        self.is_finishing = False
        # For each open savepoint, what was uncommitted when it began.
        self._uncommitted_before: list[_Uncommitted] = []
        self._has_begun = False
        # Whether the driver's next statement is one that SQLAlchemy has announced, and whose success it will report.
        self._is_statement_announced = False
        self._after_commit = _DeferredListeners(())

    @classmethod
    async def open(cls, bind: Any, factory: Any) -> Self:
        branch = cls(bind, factory, engine_name(bind.dialect))
        is_async = bind.dialect.is_async
        connection = await bind.connect() if is_async else bind.connect()
        branch._connection = connection.sync_connection if is_async else connection
        vars(branch._connection)["_synod_branch"] = branch
        try:
            branch._driver = driver_for(branch._connection)
            branch.allows_multi_statements = branch._driver.allows_multi_statements
            branch._create_session(connection, "rollback_only")
        except BaseException:
            await branch._call(branch._connection.close)
            raise
        return branch

    async def begin(self) -> list[str]:
        return await self._call(self._begin)

    async def run(self, sql: str, *, timeout: float | None) -> str | None:
        if timeout is not None and isinstance(self._driver, MySqlDriver):
            return await self._call(self._driver.run_within, sql, timeout)
        value = await self._call(self._driver.run, sql)
        self.uncommitted.clear()
        self._has_begun = True
        return value

    def receipt_statement(self, query: str) -> str:
        return self._driver.receipt_statement(query)

    async def flush(self) -> None:
        await self._call(self._flush)

    async def finish(self) -> list[Hook]:
        await self._call(self._finish)
        return [partial(self._call, listener, self._session) for listener in self._after_commit.due()]

    async def close(self, *, failed: bool) -> None:
        await self._call(self._close, failed)

    async def abandon(self) -> None:
        # An invalidated connection has left its pool already.
        if not self._connection.invalidated:
            self._connection.detach()

    def has_uncommitted_writes(self) -> bool:
        calls = self.uncommitted.calls
        return self.uncommitted.has_writes or (calls is not None and run_blocking(calls.may_have_written(self._query)))

    def on_driver_statement(self, sql: str) -> None:
        if self._is_statement_announced:
            self._is_statement_announced = False
        elif not unknown_functions(sql):
            self.uncommitted.has_writes |= may_write(sql)
        # An async driver's own methods run outside SQLAlchemy's greenlet, so no query can precede them here.
        elif not self.bind.dialect.is_async:
            self._record_calls(sql, self._query_driver)

    def on_savepoint_begin(self) -> None:
        self._uncommitted_before.append(dataclasses.replace(self.uncommitted))
        super().on_savepoint_begin()

    def on_savepoint_end(self, *, rolled_back: bool) -> None:
        before = self._uncommitted_before.pop()
        if rolled_back:
            self.uncommitted.roll_back_to(before)
        super().on_savepoint_end(rolled_back=rolled_back)

    def settle(self, *, aborted: bool) -> None:
        if aborted:
            # This is what `rollback` does to the objects: new ones become transient, and the others expire.
            self._root._restore_snapshot()
        else:
            # The connection is gone, so expired attributes could never be loaded.
            self._session.expire_on_commit = False
            self._root.commit()
        type(self._session).close(self._session)

    async def _call[T](self, function: Callable[..., T], *args: object) -> T:
        """Call SQLAlchemy's blocking interface, which an async driver supports only inside a greenlet."""
        if not self.bind.dialect.is_async:
            return function(*args)
        from sqlalchemy.util import greenlet_spawn

        return await greenlet_spawn(function, *args)

    async def _query(self, sql: str) -> Sequence[Sequence[Any]]:
        return self._connection.exec_driver_sql(sql).all()

    async def _query_driver(self, sql: str) -> Sequence[Sequence[Any]]:
        """Unlike `_query`, this raises the driver's own errors, and works in a pipeline of psycopg."""
        with contextlib.closing(self._connection.connection.cursor()) as cursor:
            cursor.execute(sql)
            return cursor.fetchall()

    def _create_session(self, connection: Any, join_mode: str) -> None:
        self.handle = self.factory(bind=connection, join_transaction_mode=join_mode, close_resets_only=False)
        self._session = self.handle.sync_session if self.bind.dialect.is_async else self.handle

    def _begin(self) -> list[str]:
        self._begin_connection()
        self._begin_session()
        return self._driver.begin()

    def _begin_connection(self) -> None:
        connection = self._connection
        if self.engine == "postgres" and cast(Any, connection.connection.dbapi_connection).autocommit:
            raise UsageError("an engine with the isolation level AUTOCOMMIT has no transaction to enlist")
        if connection.dialect.driver == "psycopg":
            # After a stray ROLLBACK, the driver begins a transaction of its own. That one must not write.
            connection.execution_options(postgresql_readonly=True)
        connection.begin()
        if connection.dialect.driver == "asyncpg":
            # After a stray ROLLBACK, each statement would commit on its own.
            event.listen(connection, "before_cursor_execute", self._check_asyncpg)
        for name, listener in self._connection_listeners().items():
            event.listen(connection, name, listener)

    def _connection_listeners(self) -> dict[str, Callable[..., object]]:
        return {
            "before_cursor_execute": self._before_statement,
            "after_cursor_execute": self._after_statement,
            "begin": self._reject_end,
            "commit": self._reject_end,
            "savepoint": lambda *_: self.on_savepoint_begin(),
            "release_savepoint": lambda *_: self.on_savepoint_end(rolled_back=False),
            "rollback_savepoint": lambda *_: self.on_savepoint_end(rolled_back=True),
        }

    def _begin_session(self) -> None:
        claim_connection(self._connection)
        claim_connection(self._connection.connection.driver_connection)
        session = self._session
        self._root = session.begin()
        event.listen(session, "after_begin", self._reject_other_connection)
        session.connection()
        event.listen(session, "before_commit", self._before_commit)
        # No public interface defers these listeners. They would also fire for each savepoint.
        self._after_commit = _DeferredListeners(session.dispatch.after_commit.for_modify(session.dispatch))
        session.dispatch.after_commit = self._after_commit  # type: ignore[attr-defined]
        _SessionOverrides(self, session).install()

    def _flush(self) -> None:
        # After a failed flush, the application may be returning its own error. `finish` prevents the commit.
        if self._session.is_active:
            self._session.flush()
            self._load_expired_attributes()

    def _load_expired_attributes(self) -> None:
        """Load what a flush or `commit` has expired, such as a column with `onupdate`, while that is still possible."""
        for state in self._session.identity_map.all_states():
            instance = state.object
            if instance is None or not state.expired_attributes:
                continue
            for column in state.mapper.column_attrs:
                if column.key in state.expired_attributes and not column.deferred:
                    # Reading one expired attribute loads them all.
                    with contextlib.suppress(ObjectDeletedError):
                        getattr(instance, column.key)
                    break

    def _finish(self) -> None:
        if self._session.get_transaction() is not self._root or not self._root.is_active:
            raise UsageError(ENDED)
        if self.uncommitted_error and self.has_uncommitted_writes():
            raise UsageError(self.uncommitted_error)
        self.is_finishing = True
        # This is the first half of `commit`: its listeners and last flushes. The session then rejects statements.
        self._root._prepare_impl()

    def _close(self, failed: bool) -> None:
        with self._connection:
            try:
                # The rollback script has removed the savepoints that SQLAlchemy would still roll back to.
                has_lost_savepoints = self.engine == "mysql" and self.has_open_savepoint
                if self.must_destroy or has_lost_savepoints:
                    self._connection.invalidate()
                self._driver.is_released = True
                # An inner savepoint must go first, or the objects that were inserted in it would still look saved.
                while savepoint := self._session.get_nested_transaction():
                    savepoint.rollback()
            finally:
                if failed:
                    self._roll_back_session()

    def _roll_back_session(self) -> None:
        try:
            type(self._session).rollback(self._session)
        finally:
            if self.is_shared:
                self._connection.invalidate()
            type(self._session).close(self._session)

    def _before_statement(self, connection: Connection, cursor: object, sql: str, *_: object) -> None:
        self.check_statement()
        self.check_sql(sql)
        if self.bind.dialect.is_async:
            cast(Any, connection.connection.dbapi_connection).run_async(lambda _: self.wait_for_lock())
        self._record_calls(sql, self._query)
        self._is_statement_announced = True

    def _record_calls(self, sql: str, query: Callable[[str], Awaitable[Sequence[Sequence[Any]]]]) -> None:
        functions = unknown_functions(sql)
        # The agent's scripts do not count as being in the scope.
        if functions and in_scope() and not self.uncommitted.has_writes:
            if self.uncommitted.calls is None:
                calls = FunctionCalls(self._connection.dialect.name)
                run_blocking(calls.start_counting(query))
                self.uncommitted.calls = calls
            self.uncommitted.calls.names |= functions

    def _after_statement(
        self, connection: Connection, cursor: Any, statement: str, parameters: object, context: Any, executemany: bool
    ) -> None:
        self._is_statement_announced = False
        if not may_write(statement):
            return
        self.uncommitted.has_writes |= not unknown_functions(statement)
        if self.engine == "mysql" and not connection.dialect.is_async and cursor.description:
            cursor.close = partial(self._close_cursor, cursor.close)

    def _close_cursor(self, close: Callable[[], None]) -> None:
        """Keep an error that follows a procedure's first result set. It is raised here, and SQLAlchemy only logs it."""
        try:
            close()
        except Exception as error:
            self.prevent_commit(error)
            raise

    def _before_commit(self, session: Session) -> None:
        if self.is_finishing:
            # The application's own listeners have run by now, and may have changed objects.
            self._flush()
        elif not session.in_nested_transaction():
            self.reject("the work committed the root transaction of its enlisted session; leave that to the scope")

    def _reject_end(self, connection: Connection) -> None:
        # After an error in a listener, SQLAlchemy would return the connection to its pool without a rollback.
        connection.invalidate()
        self.reject(ENDED)

    def _reject_other_connection(self, _: Session, __: object, connection: Connection) -> None:
        if connection is not self._connection:
            connection.invalidate()
            self.reject("an enlisted session may use only its own connection; do not override `get_bind`")

    def _check_asyncpg(self, connection: Connection, *_: object) -> None:
        native: Any = connection.connection.driver_connection
        if self._has_begun and not native.is_closed() and not native.is_in_transaction():
            self.reject(ENDED)


class _SessionOverrides:
    """Replaces the methods with which existing code manages a session's transaction. An AsyncSession calls them too."""

    def __init__(self, branch: SessionBranch, session: Session) -> None:
        self._branch = branch
        self._session = session
        self._class = type(session)
        # The savepoints that stand in for `begin`, and which `commit` therefore releases.
        self._local_transactions: list[SessionTransaction] = []
        self._is_merging = False

    def install(self) -> None:
        for name in ("begin", "commit", "rollback", "close", "connection", "merge"):
            setattr(self._session, name, getattr(self, name))
        event.listen(self._session, "before_attach", self._before_attach)
        event.listen(self._session, "after_transaction_end", self._after_transaction)

    def begin(self, nested: bool = False) -> SessionTransaction:
        self._branch.check_statement()
        savepoint = self._class.begin(self._session, nested=True)
        # SQLAlchemy would delay SAVEPOINT until the next statement, and the branch would not know that one is open.
        self._session.connection()
        if not nested:
            self._local_transactions.append(savepoint)
        return savepoint

    def commit(self) -> None:
        self._branch.check_statement()
        self._session.flush()
        if self._local_transactions:
            self._local_transactions[-1].commit()
        self._branch.uncommitted.clear()
        # Existing code relies on this to see what its SQL statements and triggers have changed.
        if self._session.expire_on_commit:
            self._session.expire_all()

    def rollback(self) -> None:
        # This does not raise, because the caller is usually about to report an error of its own.
        self._branch.prevent_commit(UsageError(ENDED))
        if not self._branch.is_finishing:
            self._class.rollback(self._session)

    def close(self) -> None:
        if pending_objects(self._session) or self._branch.has_uncommitted_writes():
            message = (
                "the work closed its enlisted session with uncommitted changes, which discards them; "
                "call `commit` first, or let the scope close the session"
            )
            self._branch.prevent_commit(UsageError(message))

    def connection(self, bind_arguments: Any = None, execution_options: Any = None) -> Connection:
        if execution_options:
            self._branch.reject(
                f"the options {sorted(execution_options)} cannot be applied to a branch that has begun; "
                "enlist `engine.execution_options(...)` instead"
            )
        return self._class.connection(self._session, bind_arguments)

    def merge[T](self, instance: T, **options: Any) -> T:
        if instance not in self._session:
            check_object_saved(instance)
        self._is_merging = True
        try:
            return self._class.merge(self._session, instance, **options)
        finally:
            self._is_merging = False

    def _before_attach(self, _: Session, instance: object) -> None:
        # A rollback attaches deleted objects again, and `merge` attaches its own copy of an object.
        if self._session.is_active and not self._is_merging:
            self._branch.check_statement()
            check_object_saved(instance)

    def _after_transaction(self, _: Session, transaction: SessionTransaction) -> None:
        if transaction in self._local_transactions:
            self._local_transactions.remove(transaction)
            self._branch.uncommitted.clear()


class _DeferredListeners:
    """Stands in for a session's listeners of one event. It accepts new ones, but calls none."""

    def __init__(self, listeners: Any) -> None:
        self._listeners = listeners
        # For each function that the work has added, its listener, and whether each addition has been rolled back.
        self._additions: dict[object, tuple[object, list[Callable[[], bool]]]] = {}

    def due(self) -> list[Any]:
        """Return the listeners, apart from those that were added only in savepoints that have been rolled back."""
        dropped = [listener for listener, checks in self._additions.values() if all(check() for check in checks)]
        return [listener for listener in self._listeners if listener not in dropped]

    def for_modify(self, _: object) -> Self:
        return self

    def append(self, event_key: Any, propagate: bool) -> None:
        self._add(self._listeners.append, event_key, propagate)

    def insert(self, event_key: Any, propagate: bool) -> None:
        self._add(self._listeners.insert, event_key, propagate)

    def _add(self, add: Callable[[Any, bool], None], event_key: Any, propagate: bool) -> None:
        earlier = list(self._listeners)
        # SQLAlchemy may wrap the function, and ignores one that it has already.
        add(event_key, propagate)
        for listener in self._listeners:
            if listener not in earlier:
                self._additions[event_key.fn] = (listener, [])
        if addition := self._additions.get(event_key.fn):
            addition[1].append(watch_savepoints())

    def __call__(self, *_: object) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self._listeners, name)
