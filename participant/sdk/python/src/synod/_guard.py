"""Keeps work on connections that Synod does not manage from escaping a scope.

`_drivers` reports each statement of the process here. Inside a scope, only a branch's connection and a local database
may run one. Outside, this remembers who has an open transaction on each connection, because a scope must not begin in
one: the scope would stay committed after that transaction's rollback.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from ._context import incoming, is_managing_branch, membership
from ._database import Branch, registered_databases
from ._errors import UsageError
from ._sql import classify
from ._stand_in import stand_in

_MISTAKES = "https://synod.example/blob/main/coordinator/docs/develop/python/mistakes.md"


@dataclass(frozen=True)
class Driver:
    """What the guard needs to know about a library's connections."""

    database_name: Callable[[Any], object]
    is_in_transaction: Callable[[Any], bool]
    # False if a library above the driver may send BEGIN for a transaction that the application has not asked for.
    is_begin_explicit: bool = True


@dataclass(frozen=True, eq=False)
class _User:
    """A task, or a thread during one context. A server's thread has a new context for each request that it serves."""

    id: int
    is_task: bool


class Usage:
    """The state of one connection."""

    __slots__ = ("block_count", "branch", "connection", "driver", "has_written", "is_explicit", "request", "user")

    def __init__(self, connection: object) -> None:
        key = id(connection)
        forget = _usages.pop
        self.connection = weakref.ref(connection, lambda _: forget(key, None))
        self.driver: Driver | None = None
        self.branch: weakref.ref[Branch] | None = None
        self.user: _User | None = None
        self.request: weakref.ref[Any] | None = None
        # The number of the library's transaction blocks that are open.
        self.block_count = 0
        self.is_explicit = False
        self.has_written = False

    def end_transaction(self) -> None:
        self.is_explicit = self.has_written = False

    def open_branch(self) -> Branch | None:
        branch = self.branch and self.branch()
        return branch if branch and branch._holds_connection else None


# By the connection's id, because this is read for each statement, and a `WeakKeyDictionary` takes much longer.
_usages: dict[int, Usage] = {}
_local_databases: set[str] = set()
_user: ContextVar[_User | None] = ContextVar("synod_user", default=None)

# The branch whose `begin` or begin script is running.
beginning_branch: ContextVar[Branch | None] = ContextVar("synod_beginning_branch", default=None)


def declare_local(database: str) -> None:
    """Declare, at startup, that a database never joins a scope. Pass its name on its server, or SQLite's file name.

    Scopes may then use its pools that are not registered, such as a job queue's or a read replica's. Their writes
    commit on their own even if the transaction aborts, and their reads do not see the transaction's writes.
    """
    if not isinstance(database, str):
        raise UsageError(f"`declare_local` takes the name of a database, not a {type(database).__name__}")
    _local_databases.add(database)


def claim_connection(connection: object) -> None:
    """Permit the scope's statements on a driver's connection. Call this in `Branch.begin`.

    It is needed only if the branch runs no statement there through the driver's usual methods while it begins.
    """
    # A tracer may have wrapped the connection.
    connection = getattr(connection, "__wrapped__", connection)
    # A class that is written in C, such as sqlite3's, may allow no weak references. It has no guard either.
    if (branch := beginning_branch.get()) and type(connection).__weakrefoffset__:
        usage_of(connection).branch = weakref.ref(branch)
        branch._reports_statements = True


def usage_of(connection: object) -> Usage:
    return _usages.get(id(connection)) or _usages.setdefault(id(connection), Usage(connection))


def before_statement(driver: Driver, connection: Any, sql: str) -> None:
    """Reject or record a statement. Outside a scope, this must cost almost nothing, above all for a read."""
    kind = classify(sql).kind
    usage = _usages.get(id(connection))
    if membership.get() is not None and _check_in_scope(driver, connection, sql):
        return
    if usage and (usage.has_written or usage.is_explicit) and not driver.is_in_transaction(connection):
        usage.end_transaction()
    if kind == "read" or is_managing_branch.get():
        return
    if kind == "write":
        _record_user(driver, connection).has_written = True
    elif kind == "begin" and driver.is_begin_explicit:
        _record_user(driver, connection).is_explicit = True
    elif kind == "end" and usage:
        usage.end_transaction()


def on_block_begin(driver: Driver, connection: object) -> None:
    """Report that the application has entered the library's own block for a transaction."""
    _record_user(driver, connection).block_count += 1


def on_block_end(connection: object) -> None:
    usage = usage_of(connection)
    # The block may be older than the guard.
    usage.block_count = max(usage.block_count - 1, 0)


def check_no_local_transaction() -> None:
    """Raise if the caller has an open transaction that is explicit, or has written."""
    user = _current_user()
    for usage in list(_usages.values()):
        connection, driver = usage.connection(), usage.driver
        is_significant = usage.block_count or usage.is_explicit or usage.has_written
        if connection is None or driver is None or not is_significant or not _is_used_by(usage, user):
            continue
        if usage.open_branch() or not driver.is_in_transaction(connection) or _may_belong_to_test(connection):
            continue
        # Another thread may have taken the connection from its pool, and begun that transaction, in the meantime.
        is_still_open = (usage.block_count or usage.is_explicit or usage.has_written) and _is_used_by(usage, user)
        if is_still_open and not _is_local(driver, connection):
            raise UsageError(
                f"a scope was opened inside a local transaction on the database {driver.database_name(connection)!r}, "
                "whose rollback could not undo it; commit that transaction first, or open the scope first and use the "
                "handle that `enlist` returns. If the transaction is a test's, turn on `synod.testing.TestMode`; "
                f"see {_MISTAKES}#opening-a-scope-inside-a-local-transaction"
            )


def _check_in_scope(driver: Driver, connection: object, sql: str) -> bool:
    """Raise unless the context's scope permits a statement. Return whether the statement is a branch's."""
    if is_managing_branch.get():
        claim_connection(connection)
        return True
    if branch := usage_of(connection).open_branch():
        branch._on_statement(sql)
        return True
    member = membership.get()
    # A task that a library has started during a scope, such as an exporter, keeps that context forever.
    if member is None or not member.scope.is_open:
        return False
    if classify(sql).kind == "setting" or _is_local(driver, connection):
        return False
    name = driver.database_name(connection)
    member.scope.reject(
        f"a connection to the database {name!r} was used inside a Synod scope, but it is not registered and enlisted, "
        "so its work would commit on its own; `register` its pool at startup and use the handle that `enlist` returns. "
        f"For independent work, use `with synod.outside():`, or call `synod.declare_local({name!r})` at startup; "
        f"see {_MISTAKES}#forgetting-to-register-a-pool"
    )


def _is_local(driver: Driver, connection: object) -> bool:
    if any(database.is_local(connection) for database in registered_databases()):
        return True
    return bool(_local_databases) and driver.database_name(connection) in _local_databases


def _may_belong_to_test(connection: object) -> bool:
    if stand_in() is None:
        return False
    return not any(database.has_lent_to_application(connection) for database in registered_databases())


def _record_user(driver: Driver, connection: object) -> Usage:
    usage = usage_of(connection)
    request = incoming.get()
    usage.driver = driver
    usage.user = _current_user()
    usage.request = None if request is None else weakref.ref(request)
    return usage


def _current_user() -> _User:
    # Without an event loop, `current_task` raises an exception, which takes several times as long as all of this.
    task = asyncio._get_running_loop() and asyncio.current_task()
    own_id = id(task) if task else threading.get_ident()
    user = _user.get()
    if user is None or user.id != own_id:
        user = _User(own_id, is_task=bool(task))
        _user.set(user)
    return user


def _is_used_by(usage: Usage, user: _User) -> bool:
    if usage.user is user:
        return True
    # A framework moves a request between its task and threads. Two tasks, however, run independently.
    are_both_tasks = user.is_task and usage.user is not None and usage.user.is_task
    request = usage.request and usage.request()
    return request is not None and request is incoming.get() and not are_both_tasks
