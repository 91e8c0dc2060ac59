"""Keeps work on connections that Synod does not manage from escaping a scope.

`_drivers` reports each statement of the process here. Inside a scope, only a branch's connection and a local database
may run one. All other statements go on to `_local_transactions`.
"""

import threading
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from ._context import INHERITANCE_REMEDY, Membership, is_managing_branch, membership
from ._errors import MISTAKES, UsageError
from ._local_transactions import Driver, record_statement
from ._loops import is_in_background_loop
from ._sql import classify, may_write

if TYPE_CHECKING:
    from ._database import Branch, Database

_registry: weakref.WeakSet[Database[Any]] = weakref.WeakSet()
_registry_lock = threading.Lock()
_branches: weakref.WeakKeyDictionary[object, weakref.ref[Branch]] = weakref.WeakKeyDictionary()
_local_databases: set[str] = set()

# The branch whose `begin` or begin script is running.
beginning_branch: ContextVar[Branch | None] = ContextVar("synod_beginning_branch", default=None)


def add_database(database: Database[Any]) -> None:
    with _registry_lock:
        _registry.add(database)


def registered_databases() -> list[Database[Any]]:
    with _registry_lock:
        return list(_registry)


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
        _branches[connection] = weakref.ref(branch)
        branch._reports_statements = True


def open_branch_on(connection: object) -> Branch | None:
    reference = _branches.get(connection)
    branch = reference and reference()
    return branch if branch and branch._holds_connection else None


def is_local(driver: Driver, connection: object) -> bool:
    if any(database.is_local(connection) for database in registered_databases()):
        return True
    return bool(_local_databases) and driver.database_name(connection) in _local_databases


def before_statement(driver: Driver, connection: object, sql: str) -> None:
    """Reject or record a statement."""
    if membership.get() is None or not _check_in_scope(driver, connection, sql):
        record_statement(driver, connection, sql)


def _check_in_scope(driver: Driver, connection: object, sql: str) -> bool:
    """Raise unless the context's scope permits a statement. Return whether the statement is a branch's."""
    if is_managing_branch.get():
        claim_connection(connection)
        return True
    if branch := open_branch_on(connection):
        branch._on_statement(sql)
        branch.on_driver_statement(sql)
        return True
    member = membership.get()
    if member is None or not _would_escape(member, sql) or is_local(driver, connection):
        return False
    name = driver.database_name(connection)
    place = "inside a Synod scope" if member.scope.is_open else "by a task whose Synod scope has ended without a commit"
    member.scope.reject(
        f"a connection to the database {name!r} was used {place}, but it is not registered and enlisted, "
        "so its work would commit on its own; `register` its pool at startup and use the handle that `enlist` returns. "
        f"For independent work, use `with synod.outside():`, or call `synod.declare_local({name!r})` at startup"
        f"{'' if member.includes_caller() else INHERITANCE_REMEDY}; see {MISTAKES}#forgetting-to-register-a-pool"
    )


def _would_escape(member: Membership, sql: str) -> bool:
    if member.scope.is_open:
        return classify(sql).kind != "setting"
    # A task that a library has started during a scope, such as an exporter, keeps that context forever.
    return not member.scope.has_succeeded and may_write(sql) and not is_in_background_loop()
