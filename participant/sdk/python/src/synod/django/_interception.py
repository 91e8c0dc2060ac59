"""Intercepts each way in which Django can begin to use a connection, and tracks the model objects of a scope."""

import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any

import django
from django.core.handlers.base import BaseHandler
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.utils import CursorWrapper
from django.db.models import Model, QuerySet, signals
from django.db.models.base import ModelState
from django.db.models.deletion import Collector

from .. import in_scope
from ..integration import (
    check_object_saved,
    on_object_created,
    require_interfaces,
    require_tested_version,
    watch_savepoints,
    wrap_method,
)
from ._alias import registered_aliases
from ._branch import DjangoBranch, branch_of


def check_version(connection: Any) -> None:
    """No public interface reports the first use of a connection, hands over its hooks, or replaces ATOMIC_REQUESTS."""
    require_tested_version("Django", django.__version__, below=(6, 2))
    interfaces = [
        (connection, "atomic_blocks autocommit closed_in_transaction commit_on_exit execute_wrappers in_atomic_block"),
        (connection, "needs_rollback rollback_exc run_on_commit savepoint_ids wrap_database_errors"),
        (connection, "close_if_health_check_failed close_if_unusable_or_obsolete connect create_cursor on_commit"),
        (connection, "ensure_connection set_rollback temporary_connection validate_no_broken_transaction"),
        (transaction, "get_connection"),
        (transaction.atomic(), "durable savepoint using"),
        (transaction.non_atomic_requests(lambda: None), "_non_atomic_requests"),
        (BaseHandler, "make_view_atomic"),
        (Collector(connection.alias), "data delete using"),
        (CursorWrapper, "__getattr__ execute"),
        (ModelState, "adding db"),
    ]
    if connection.vendor == "postgresql" and connection.Database.__name__ == "psycopg":
        from django.db.backends.postgresql.base import CursorDebugWrapper

        interfaces += [(connection, "pool"), (CursorDebugWrapper, "copy")]
    require_interfaces("Django", django.__version__, interfaces)


def intercept(connection: Any) -> None:
    """Install what a connection's backend needs. Each part is installed once per process."""
    _intercept_orm()
    _intercept_atomic()
    _intercept_cursors()
    _intercept_backend(connection.__class__)
    _intercept_on_commit(connection.__class__)
    _intercept_set_rollback(connection.__class__)
    _intercept_savepoints(connection.__class__)
    _intercept_connect(connection.__class__)
    if connection.vendor == "postgresql":
        _intercept_debug_copy()


def _before_use(connection: Any) -> None:
    if database := registered_aliases.get(connection.alias):
        database.before_use(connection)


def _defer(connection: Any, operation: transaction.Atomic | Callable[[], object]) -> bool:
    database = registered_aliases.get(connection.alias)
    return database is not None and database.defer(connection, operation)


@functools.cache
def _intercept_backend(backend: type) -> None:
    """Enlist before a new cursor, and before a statement on an older cursor. `execute_wrapper` would miss COPY."""

    def enlist_first(method: Callable[..., Any], connection: Any, *args: Any, **kwargs: Any) -> Any:
        _before_use(connection)
        return method(connection, *args, **kwargs)

    # `temporary_connection`, which reads the server's version, closes a connection unless that was open before it.
    for name in ("ensure_connection", "temporary_connection", "validate_no_broken_transaction"):
        wrap_method(backend, name, enlist_first)


@functools.cache
def _intercept_atomic() -> None:
    """Defer a block until the scope's first statement."""
    enter = transaction.Atomic.__enter__
    leave = transaction.Atomic.__exit__

    def enter_or_defer(block: Any) -> None:
        is_savepoint = block.savepoint and not block.durable
        if not (is_savepoint and _defer(connections[block.using or DEFAULT_DB_ALIAS], block)):
            enter(block)

    def leave_or_drop(block: Any, error_type: Any, error: Any, traceback: Any) -> None:
        database = registered_aliases.get(block.using or DEFAULT_DB_ALIAS)
        if database is None or not database.leave_deferred_block(failed=error_type is not None):
            leave(block, error_type, error, traceback)

    transaction.Atomic.__enter__ = enter_or_defer  # type: ignore[method-assign]
    transaction.Atomic.__exit__ = leave_or_drop  # type: ignore[method-assign]


@functools.cache
def _intercept_on_commit(backend: Any) -> None:
    def add_or_defer(on_commit: Callable[..., None], connection: Any, func: Any, robust: bool = False) -> None:
        # A deferred hook comes here again when the branch begins, which may be in a later savepoint.
        if callable(func) and in_scope() and not hasattr(func, "_synod_is_watched"):
            func = _dropped_with_savepoints(func)
        # Django reports a hook that is not callable.
        if not (callable(func) and _defer(connection, func)):
            _before_use(connection)
            on_commit(connection, func, robust)

    wrap_method(backend, "on_commit", add_or_defer)


def _dropped_with_savepoints(hook: Callable[[], object]) -> Callable[[], None]:
    """Django drops a hook only with the savepoints of the hook's own database."""
    is_dropped = watch_savepoints()

    @functools.wraps(hook)
    def run_unless_dropped() -> None:
        if not is_dropped():
            hook()

    vars(run_unless_dropped)["_synod_is_watched"] = True
    return run_unless_dropped


@functools.cache
def _intercept_savepoints(backend: Any) -> None:
    """Report the end of a deferred block. The branch finds all other savepoints in their SQL."""

    def roll_back(method: Callable[..., None], connection: Any, sid: str) -> None:
        if (branch := branch_of(connection)) and sid in branch.earlier_savepoints:
            branch.earlier_savepoints[sid].roll_back()
        method(connection, sid)

    def release(method: Callable[..., None], connection: Any, sid: str) -> None:
        method(connection, sid)
        if (branch := branch_of(connection)) and sid in branch.earlier_savepoints:
            branch.earlier_savepoints.pop(sid).release()

    wrap_method(backend, "savepoint_rollback", roll_back)
    wrap_method(backend, "savepoint_commit", release)


@functools.cache
def _intercept_set_rollback(backend: Any) -> None:
    """Tell a deliberate rollback from an ignored error. Django sets the same flag for both."""

    def record_rollback(set_rollback: Callable[..., None], connection: Any, rollback: bool) -> None:
        if in_scope():
            _before_use(connection)
        set_rollback(connection, rollback)
        if (branch := branch_of(connection)) and not any(branch.savepoint_ids):
            branch.is_rollback_only = rollback

    wrap_method(backend, "set_rollback", record_rollback)


@functools.cache
def _intercept_connect(backend: Any) -> None:
    """Reject `connect` in a scope. It forgets the `atomic` blocks, so later statements would commit on their own."""

    def checked_connect(connect: Callable[..., None], connection: Any) -> None:
        _before_use(connection)
        if branch := branch_of(connection):
            branch.reject("`connection.connect()` would replace the enlisted connection; reconnect before the scope")
        connect(connection)

    wrap_method(backend, "connect", checked_connect)


@functools.cache
def _intercept_cursors() -> None:
    """Check a branch's SQL. Also enlist before `copy` and `stream`, which Django passes directly to the driver."""
    execute = CursorWrapper.execute
    get_attribute = CursorWrapper.__getattr__

    def checked_execute(cursor: Any, sql: Any, params: Any = None) -> Any:
        _before_use(cursor.db)
        if branch := branch_of(cursor.db):
            branch.check_sql(sql)
        return execute(cursor, sql, params)

    def get_enlisted_attribute(cursor: Any, name: str) -> Any:
        if name in ("copy", "stream"):
            _before_use(cursor.db)
        attribute = get_attribute(cursor, name)
        if name == "close" and (branch := branch_of(cursor.db)):
            return functools.partial(_close_cursor, branch, attribute)
        return attribute

    CursorWrapper.execute = checked_execute  # type: ignore[method-assign, assignment]
    CursorWrapper.__getattr__ = get_enlisted_attribute  # type: ignore[method-assign]


def _close_cursor(branch: DjangoBranch, close: Callable[[], None]) -> None:
    try:
        close()
    except Exception as error:
        branch.on_cursor_close_error(error)
        raise


@functools.cache
def _intercept_debug_copy() -> None:
    from django.db.backends.postgresql.base import CursorDebugWrapper

    copy = vars(CursorDebugWrapper)["copy"]

    def enlisted_copy(cursor: Any, *args: Any, **kwargs: Any) -> Any:
        _before_use(cursor.db)
        return copy(cursor, *args, **kwargs)

    CursorDebugWrapper.copy = enlisted_copy  # type: ignore[method-assign, assignment]


@functools.cache
def _intercept_orm() -> None:
    """Enlist before `atomic` looks at the connection, so that it becomes a savepoint. Also track the model objects."""
    get_connection = transaction.get_connection
    on_commit_code = transaction.on_commit.__code__

    def get_enlisted_connection(using: str | None = None) -> Any:
        connection = get_connection(using)
        # A hook needs no branch. Applications import `on_commit` by name, so replacing it would miss some calls.
        if in_scope() and sys._getframe(1).f_code is not on_commit_code:
            _before_use(connection)
        return connection

    transaction.get_connection = get_enlisted_connection
    signals.post_init.connect(_after_init)
    signals.pre_save.connect(_before_save)
    _intercept_bulk_save("bulk_create")
    _intercept_bulk_save("bulk_update")
    _intercept_delete()


def _intercept_bulk_save(name: str) -> None:
    """Track the objects of an operation that sends no `pre_save`."""
    save = getattr(QuerySet, name)

    @functools.wraps(save)
    def tracked_save(queryset: Any, objs: Iterable[Model], *args: Any, **kwargs: Any) -> Any:
        if in_scope():
            objs = list(objs)
            # This runs no query. It makes `db` ask the routers for the database to write to.
            using = queryset.select_for_update().db
            for instance in objs:
                _before_save(instance, using)
        return save(queryset, objs, *args, **kwargs)

    setattr(QuerySet, name, tracked_save)


def _intercept_delete() -> None:
    """Track deleted objects. A `pre_delete` receiver would make every deletion in the process load its rows first."""
    delete = Collector.delete

    @functools.wraps(delete)
    def tracked_delete(collector: Any) -> Any:
        if in_scope() and (branch := branch_of(transaction.get_connection(collector.using))):
            for instances in collector.data.values():
                for instance in instances:
                    branch.remember_identity(instance)
        return delete(collector)

    Collector.delete = tracked_delete  # type: ignore[method-assign, assignment]


def _after_init(instance: Model, **_: object) -> None:
    on_object_created(instance)


def _before_save(instance: Model, using: str, **_: object) -> None:
    if in_scope() and (branch := branch_of(transaction.get_connection(using))):
        check_object_saved(instance)
        branch.remember_identity(instance)
