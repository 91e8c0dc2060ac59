"""The adapter for the test mode, in which a scope is a session's own transaction or savepoint, on any database."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any, cast

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.pool import PoolProxiedConnection

from .. import UsageError
from ..integration import StandIn, wrap_method
from ._branch import ENDED, SessionBranch

_OVERLAP = (
    "two scopes overlapped on one connection, of SQLite or of the test's transaction; run them one after the other"
)


def blocking_side(value: Any) -> Any:
    """Return the Engine, Connection or Session behind one of asyncio, or behind a `scoped_session`."""
    if isinstance(value, scoped_session):
        return value()
    for name in ("sync_session", "sync_connection", "sync_engine"):
        if inner := getattr(value, name, None):
            return inner
    return value


class LocalBranch(SessionBranch):
    def __init__(self, bind: Any, factory: Any, target: Any) -> None:
        """`target` is the engine `bind` itself, or what the test has passed in its place."""
        super().__init__(bind, factory, "local")
        self._target = blocking_side(target)
        # Empty unless the connection belongs to the branch.
        self._listeners: dict[str, Callable[..., object]] = {}
        # Undoes what `_connect` has done.
        self._cleanup = contextlib.ExitStack()
        self._sqlite: _SharedSqlite | None = None

    async def connect(self, stand_in: StandIn) -> None:
        await self._call(self._connect)
        self._complete = stand_in.hold(lambda commit: self._call(self._end_session, commit))

    async def run(self, sql: str, *, timeout: float | None) -> None:
        await self._call(lambda: self._connection.exec_driver_sql(sql).close())

    async def close(self, *, failed: bool) -> None:
        self._detach()
        if failed:
            await self._complete(False)

    def settle(self, *, aborted: bool) -> None:
        """The session's own commit or rollback updates its objects."""

    def on_savepoint_end(self, *, rolled_back: bool) -> None:
        # After an error, the session also rolls back the savepoint that stands for the scope.
        if self.has_open_savepoint:
            super().on_savepoint_end(rolled_back=rolled_back)

    @contextlib.contextmanager
    def lend_connection(self) -> Iterator[None]:
        """Let other sessions on the test's connection use it during `outside`."""
        must_lend = bool(self._listeners) and not isinstance(self._target, Engine)
        if must_lend:
            self._detach()
        try:
            yield
        finally:
            if must_lend:
                self._attach()

    def _attach(self) -> None:
        vars(self._connection)["_synod_branch"] = self
        self._listeners = self._connection_listeners()
        for name, listener in self._listeners.items():
            event.listen(self._connection, name, listener)

    def _detach(self) -> None:
        vars(self._connection).pop("_synod_branch", None)
        while self._listeners:
            event.remove(self._connection, *self._listeners.popitem())

    def _connect(self) -> None:
        with contextlib.ExitStack() as cleanup:
            target = self._target
            if isinstance(target, Session):
                target.flush()
                cleanup.callback(target.expire_all)
                target = target.connection()
            connection = self._connection = (
                cleanup.enter_context(target.connect()) if isinstance(target, Engine) else target
            )
            if "_synod_branch" in vars(connection):
                raise UsageError(_OVERLAP)
            if connection is target and not connection.in_transaction():
                # This is the transaction that the test will roll back.
                connection.begin()
            if schemas := blocking_side(self.bind).get_execution_options().get("schema_translate_map"):
                previous = connection.get_execution_options().get("schema_translate_map")
                cleanup.callback(connection.execution_options, schema_translate_map=previous)
                connection.execution_options(schema_translate_map=schemas)
            self._create_session(self._async_side() if self.bind.dialect.is_async else connection, "create_savepoint")
            vars(connection)["_synod_branch"] = self
            self._cleanup = cleanup.pop_all()

    def _async_side(self) -> Any:
        from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

        return AsyncConnection(AsyncEngine(self._connection.engine), self._connection)

    def _begin(self) -> list[str]:
        if self._connection.in_transaction():
            self._begin_on_sqlite()
        self._begin_session()
        self._begin_on_sqlite()
        event.listen(self._session, "after_begin", self._reject_second_transaction)
        if self._connection.dialect.name == "sqlite":
            self._sqlite = _SharedSqlite.of(self._connection)
            self._sqlite.branches.append(self)
        self._attach()
        self.uncommitted.clear()
        return []

    def _begin_on_sqlite(self) -> None:
        """sqlite3 sends BEGIN only before a write. Releasing a savepoint that precedes it would commit."""
        native: Any = self._connection.connection.driver_connection
        if self._connection.dialect.name == "sqlite" and not native.in_transaction:
            self._connection.exec_driver_sql("BEGIN")

    def _reject_second_transaction(self, session: Session, *_: object) -> None:
        if session.get_transaction() is not self._root:
            self.reject(ENDED)

    def _end_session(self, commit: bool) -> None:
        session = self._session
        has_overlapped = self._sqlite is not None and not self._sqlite.leave(self)
        with self._cleanup:
            try:
                if commit and not has_overlapped:
                    session.expire_on_commit = False
                    self._root.commit()
                else:
                    type(session).rollback(session)
            finally:
                type(session).close(session)
        if has_overlapped:
            raise UsageError(_OVERLAP)


class _SharedSqlite:
    """A connection to SQLite. For a database in memory, the pool lends the same one to all callers.

    While it has a branch, the transactions of its other users become savepoints. They would otherwise end the branch's.
    """

    def __init__(self) -> None:
        self.branches: list[LocalBranch] = []
        # The branches that have run a statement inside another's savepoint, or the reverse.
        self._interleaved: set[LocalBranch] = set()
        # The user of each savepoint.
        self._users: list[PoolProxiedConnection] = []

    @staticmethod
    def of(connection: Connection) -> _SharedSqlite:
        if "_synod_shares_sqlite" not in vars(connection.dialect):
            vars(connection.dialect)["_synod_shares_sqlite"] = True
            for name in ("do_begin", "do_commit", "do_rollback"):
                wrap_method(connection.dialect, name, functools.partial(_SharedSqlite._intercept, name))
            event.listen(connection.engine, "do_execute", _SharedSqlite._skip_begin)
            for name in ("before_cursor_execute", "after_cursor_execute"):
                event.listen(connection.engine, name, _SharedSqlite._on_statement)
        return cast(_SharedSqlite, connection.info.setdefault("synod_shared_sqlite", _SharedSqlite()))

    def leave(self, branch: LocalBranch) -> bool:
        """Remove a branch, and return whether it was nested properly, in its statements and in the order of ending."""
        is_nested = self.branches[-1:] == [branch] and branch not in self._interleaved
        if branch in self.branches:
            del self.branches[self.branches.index(branch) :]
        if not self.branches:
            self._users.clear()
            self._interleaved.clear()
        return is_nested

    @staticmethod
    def _on_statement(connection: Connection, *_: object) -> None:
        """A statement belongs to the latest savepoint, so the rollback of a later branch would undo it."""
        branch = vars(connection).get("_synod_branch")
        shared = branch._sqlite if isinstance(branch, LocalBranch) else None
        if shared and branch in shared.branches[:-1]:
            shared._interleaved.update(shared.branches[shared.branches.index(branch) :])

    @staticmethod
    def _intercept(name: str, method: Callable[..., None], pooled: PoolProxiedConnection) -> None:
        shared: _SharedSqlite | None = None
        # A connection has no `info` while the engine initializes it.
        with contextlib.suppress(NotImplementedError):
            shared = pooled.info.get("synod_shared_sqlite")
        if shared is None or not shared.branches:
            return method(pooled)
        with contextlib.closing(pooled.cursor()) as cursor:
            for statement in shared._replace(name, pooled):
                cursor.execute(statement)

    @staticmethod
    def _skip_begin(cursor: object, statement: str, parameters: object, context: Any) -> bool:
        """Many applications send BEGIN themselves, as SQLAlchemy's documentation advises for savepoints."""
        shared = context.root_connection.info.get("synod_shared_sqlite")
        return bool(shared and shared.branches and statement.upper().startswith("BEGIN"))

    def _replace(self, name: str, pooled: PoolProxiedConnection) -> list[str]:
        if name == "do_begin":
            self._users.append(pooled)
            return [f"SAVEPOINT synod_shared_{len(self._users) - 1}"]
        own = [number for number, user in enumerate(self._users) if user is pooled]
        if not own:
            return []
        del self._users[own[-1] :]
        commands = ["RELEASE"] if name == "do_commit" else ["ROLLBACK TO", "RELEASE"]
        return [f"{command} synod_shared_{own[-1]}" for command in commands]


def undo_on_rollback(connection: Connection, undo: Callable[[], None]) -> None:
    """Call `undo` if the connection's transaction rolls back, or a savepoint that is open now."""
    if not connection.in_transaction():
        connection.begin()
    isolation_level = connection.get_execution_options().get("isolation_level", connection.default_isolation_level)
    if isolation_level == "AUTOCOMMIT":
        return
    if "_synod_undo_log" not in vars(connection):
        vars(connection)["_synod_undo_log"] = _UndoLog(connection)
    vars(connection)["_synod_undo_log"].levels[-1].append(undo)


class _UndoLog:
    def __init__(self, connection: Connection) -> None:
        # The functions to call, for each savepoint that has begun since the log. The first list is for all older ones.
        self.levels: list[list[Callable[[], None]]] = [[]]
        event.listen(connection, "savepoint", lambda *_: self.levels.append([]))
        event.listen(connection, "release_savepoint", self._on_release)
        event.listen(connection, "rollback_savepoint", self._on_savepoint_rollback)
        event.listen(connection, "rollback", self._on_rollback)
        event.listen(connection, "commit", self._on_commit)
        # The pool rolls back a connection that was dropped without being closed.
        weakref.finalize(connection, self._on_rollback)

    def _pop(self) -> list[Callable[[], None]]:
        level = self.levels.pop()
        self.levels = self.levels or [[]]
        return level

    def _on_release(self, *_: object) -> None:
        level = self._pop()
        self.levels[-1].extend(level)

    def _on_savepoint_rollback(self, *_: object) -> None:
        for undo in self._pop():
            undo()

    def _on_rollback(self, *_: object) -> None:
        for _level in range(len(self.levels)):
            self._on_savepoint_rollback()

    def _on_commit(self, connection: Connection) -> None:
        """No event follows a commit, so this finds out in advance whether PostgreSQL will roll back instead."""
        if connection.dialect.name == "postgresql" and any(self.levels):
            try:
                with contextlib.closing(connection.connection.cursor()) as cursor:
                    cursor.execute("SAVEPOINT synod_check")
                    try:
                        cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")
                    finally:
                        cursor.execute("ROLLBACK TO SAVEPOINT synod_check")
            except Exception:
                self._on_rollback()
        self.levels = [[]]
