"""Django's databases. A registered one joins a scope at its first use, and a local one never does.

A branch keeps the transaction's other branches out of its database, and must follow the scope's key. So `atomic` and
`on_commit` alone begin none: they are deferred, and repeated on the connection once it has a branch.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

from django.db import Error, connections
from django.db.transaction import Atomic

from .. import Transaction, UsageError, in_scope
from ..integration import Database, Savepoint, run_blocking, stand_in, wrap_method
from ._branch import OPEN_BLOCK, OTHER_THREAD, DjangoBranch, branch_of, check_no_transaction
from ._test_adapter import LocalBranch

ONLY_IN_TEST_MODE = (
    "SQLite cannot take part in a transaction or publish messages; use PostgreSQL, MySQL or MariaDB, "
    "or in tests, turn on `synod.testing.TestMode`"
)

# The default `min_size` of psycopg's pool, which is also its limit if it has no `max_size`.
_DEFAULT_POOL_SIZE = 4

registered_aliases: dict[str, RegisteredAlias] = {}
local_aliases: dict[str, LocalAlias] = {}

# The seconds for which the caller, if it is opening a branch, may wait for a connection.
_checkout_timeout: ContextVar[float | None] = ContextVar("checkout_timeout", default=None)


class _DeferredBlock(NamedTuple):
    block: Atomic
    savepoint: Savepoint


class RegisteredAlias(Database[DjangoBranch]):
    def __init__(self, alias: str, name: str | None, branch_class: type[DjangoBranch] | None) -> None:
        """`branch_class` is None for a database that works only in test mode."""
        super().__init__(name, max_connections=_max_connections(connections[alias]), is_async=False)
        self._alias = alias
        self._real_branch_class = branch_class

    @property
    def _branch_class(self) -> type[DjangoBranch]:
        if self._real_branch_class is None:
            raise UsageError(ONLY_IN_TEST_MODE)
        return self._real_branch_class

    def check_opening(self) -> None:
        check_aliases()
        check_no_transaction(connections[self._alias])

    def defer(self, connection: Any, operation: Atomic | Callable[[], object]) -> bool:
        """Record a hook or the start of an `atomic` block, and return true, if the transaction has no branch here."""
        deferred = self.deferred_operations()
        if deferred is None or branch_of(connection) or connection is not connections[self._alias]:
            return False
        # This raises if the scope has ended, or if the caller is not part of it.
        Transaction.current()
        if isinstance(operation, Atomic):
            deferred.append(_DeferredBlock(operation, self.begin_savepoint()))
        else:
            deferred.append(operation)
        return True

    def leave_deferred_block(self, *, failed: bool) -> bool:
        """Leave the innermost `atomic` block, and return true, if that block is still deferred."""
        deferred = self.deferred_operations() or []
        starts = [index for index, operation in enumerate(deferred) if isinstance(operation, _DeferredBlock)]
        if not starts:
            return False
        savepoint = deferred[starts[-1]].savepoint
        if failed:
            savepoint.roll_back()
            # The later operations are the block's hooks.
            del deferred[starts[-1] :]
        else:
            del deferred[starts[-1]]
        savepoint.release()
        return True

    def check_work(self, arguments: Sequence[object]) -> None:
        deferred = self.deferred_operations()
        # In a test's transaction, the hooks are left to Django.
        if deferred and stand_in() and connections[self._alias].in_atomic_block:
            self.enlist_implicitly()
        while deferred:
            operation = deferred.pop(0)
            if isinstance(operation, _DeferredBlock):
                raise UsageError(OPEN_BLOCK)
            Transaction.current().after_commit(operation)

    def before_use(self, connection: Any) -> None:
        """Enlist the connection if the caller is in a scope."""
        if branch := branch_of(connection):
            branch.check_statement()
        elif not in_scope() or connection is not connections[self._alias]:
            self.check_unenlisted()
        else:
            self.enlist_implicitly()

    def enlist_implicitly(self) -> None:
        connection: Any = connections[self._alias]
        needs_pool = connection.connection is None and connection.settings_dict["OPTIONS"].get("pool")

        async def connect(timeout: float) -> DjangoBranch:
            with _limiting_checkout(connection.pool, timeout) if needs_pool else contextlib.nullcontext():
                replacement = stand_in()
                return LocalBranch(connection, replacement) if replacement else self._branch_class(connection)

        branch = run_blocking(self.enlist(connect, has_connection=not needs_pool))
        if branch is not branch_of(connection):
            branch.reject(OTHER_THREAD)
        deferred = self.deferred_operations()
        while deferred:
            if isinstance(deferred[0], _DeferredBlock):
                deferred[0].block.__enter__()
                branch.earlier_savepoints[connection.savepoint_ids[-1]] = deferred[0].savepoint
            else:
                connection.on_commit(deferred[0])
            del deferred[0]

    def suspend(self) -> contextlib.AbstractContextManager[None]:
        connection = connections[self._alias]
        branch = branch_of(connection)
        if isinstance(branch, LocalBranch) and branch.shares_connection:
            return branch.lend_connection()
        if branch is None and stand_in():
            return contextlib.nullcontext()
        return self._replacing_connection()

    @contextlib.contextmanager
    def _replacing_connection(self) -> Iterator[None]:
        original = connections[self._alias]
        connection = self._create_substitute(original) if original.in_atomic_block else original
        with _closing_if_opened(connection):
            connections[self._alias] = connection
            try:
                yield
            finally:
                connections[self._alias] = original

    def _create_substitute(self, original: Any) -> Any:
        substitute = connections.create_connection(self._alias)
        substitute.execute_wrappers = [*original.execute_wrappers, self._execute_outside]
        branch = branch_of(original)
        was_connected = branch is None or branch.was_connected
        if was_connected and original.settings_dict["OPTIONS"].get("pool"):
            # The thread took its connection before the scope, possibly the pool's last one. Waiting could deadlock.
            options = {**original.settings_dict["OPTIONS"], "pool": False}
            substitute.settings_dict = {**original.settings_dict, "OPTIONS": options}
        return substitute

    def _execute_outside(self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        cancel = self._branch_class.canceller(context["connection"])
        has_failed = False

        def cancel_if_running() -> None:
            if not has_failed:
                cancel()

        with self.outside_deadline(cancel_if_running):
            try:
                return execute(sql, params, many, context)
            except Error:
                has_failed = True
                raise


class LocalAlias(Database[Any]):
    def __init__(self, alias: str) -> None:
        super().__init__(None, max_connections=None, is_async=False)
        self._alias = alias

    def check_opening(self) -> None:
        connection = connections[self._alias]
        # With this setting, Django's own block encloses every view.
        if not connection.settings_dict["ATOMIC_REQUESTS"]:
            check_no_transaction(connection)

    def is_local(self, connection: object) -> bool:
        if getattr(connection, "alias", None) == self._alias:
            return True
        own = connections[self._alias].connection
        # A tracer may have wrapped the connection.
        return getattr(own, "__wrapped__", own) is connection

    def suspend(self) -> contextlib.AbstractContextManager[None]:
        # Django closes connections at the end of a request, but a callee's hooks run after that.
        return _closing_if_opened(connections[self._alias])


def check_aliases() -> None:
    """Raise if a write through any alias would commit on its own, without the application having said so."""
    for alias, settings in connections.settings.items():
        is_empty = settings["ENGINE"] == "django.db.backends.dummy"
        if not is_empty and alias not in registered_aliases and alias not in local_aliases:
            raise UsageError(
                f"writes to the database {alias!r} would commit on their own; in `AppConfig.ready`, call "
                f"`synod.django.register({alias!r})`, or `synod.django.declare_local({alias!r})` if that is intended"
            )


@contextlib.contextmanager
def _closing_if_opened(connection: Any) -> Iterator[None]:
    was_connected = connection.connection is not None
    try:
        yield
    finally:
        if connection.connection is not None and not was_connected:
            connection.close()


@contextlib.contextmanager
def _limiting_checkout(pool: Any, seconds: float) -> Iterator[None]:
    """Limit the caller's wait for psycopg's pool, to which Django passes no timeout."""
    if "_synod_is_limited" not in vars(pool):

        def limited_getconn(getconn: Callable[..., Any], timeout: float | None = None) -> Any:
            return getconn(_checkout_timeout.get() if timeout is None else timeout)

        wrap_method(pool, "getconn", limited_getconn)
        vars(pool)["_synod_is_limited"] = True
    token = _checkout_timeout.set(min(seconds, pool.timeout))
    try:
        yield
    finally:
        _checkout_timeout.reset(token)


def _max_connections(connection: Any) -> int | None:
    # Asking for `connection.pool` would create it, before a test runner has switched to its own database.
    options = connection.settings_dict["OPTIONS"].get("pool")
    if not options:
        return None
    if options is True:
        return _DEFAULT_POOL_SIZE
    return int(options.get("max_size") or options.get("min_size", _DEFAULT_POOL_SIZE))
