"""A branch that Django takes for the outermost `atomic` block of its connection."""

import abc
import functools
import weakref
from collections.abc import Callable
from typing import Any, ClassVar, Literal, NamedTuple

from django.db import transaction
from django.db.models import Model

from .. import UsageError
from ..integration import Branch, EngineName, Hook, Savepoint, stand_in

OPEN_BLOCK = "an `atomic` block was left open; leave it before the scope ends"
OTHER_THREAD = (
    "a second thread used a Django database in a scope, but Django binds its connections to threads; "
    "run the queries in the thread that began the scope"
)


class _Identity(NamedTuple):
    """Which row an object stood for before it was saved or deleted."""

    instance: weakref.ref[Model]
    primary_key: object
    is_adding: bool
    alias: str | None


class DjangoBranch(Branch):
    ENGINE: ClassVar[EngineName | Literal["local"]]

    def __init__(self, connection: Any) -> None:
        super().__init__(self.ENGINE)
        if not self.is_in_scope_thread:
            raise UsageError(OTHER_THREAD)
        check_no_transaction(connection)
        self.was_connected = connection.connection is not None
        self._connection = connection
        try:
            self._enter_atomic()
        except BaseException:
            connection.close()
            raise
        self._driver = connection.connection
        # Django never clears this, so an earlier request's deadlock would be reported as the cause of `set_rollback`.
        connection.rollback_exc = None
        # After the scope, a cursor would write on its own, or in the transaction of the connection's next borrower.
        self._cursors: weakref.WeakSet[Any] = weakref.WeakSet()
        self._identities: list[_Identity] = []
        # By their ids, the savepoints whose `atomic` blocks were entered before the branch began.
        self.earlier_savepoints: dict[str, Savepoint] = {}
        # In test mode, the test's savepoints and the branch's own precede those of the work.
        self._outer_savepoint_count = len(connection.savepoint_ids)
        self._attach()

    @property
    def savepoint_ids(self) -> list[str | None]:
        """The savepoint of each `atomic` block that the work is in, or None if the block has none."""
        return list(self._connection.savepoint_ids[self._outer_savepoint_count :])

    def remember_identity(self, instance: Model) -> None:
        state = instance._state
        self._identities.append(_Identity(weakref.ref(instance), instance.pk, state.adding, state.db))

    @staticmethod
    def canceller(connection: Any) -> Callable[[], None]:
        """Return a function with which any thread can cancel the running statement of a connection."""
        raise NotImplementedError

    def on_cursor_close_error(self, error: Exception) -> None:
        """Report an error from closing a cursor, which Django ignores."""

    async def finish(self) -> list[Hook]:
        if self.savepoint_ids:
            raise UsageError(OPEN_BLOCK)
        # These raise if the work has closed the connection, called `set_rollback` or ignored an error.
        self._connection.ensure_connection()
        self._connection.validate_no_broken_transaction()
        self._close_cursors()
        return self._take_hooks()

    async def close(self, *, failed: bool) -> None:
        connection = self._connection
        self._detach()
        try:
            self._leave_atomic()
        finally:
            if failed:
                self.settle(aborted=True)
            # Django does this at the end of a request. A worker has none, and other branches may be waiting.
            if not self.was_connected:
                connection.close_if_unusable_or_obsolete()

    def settle(self, *, aborted: bool) -> None:
        if not aborted:
            return
        for identity in reversed(self._identities):
            if (instance := identity.instance()) is not None:
                instance.pk = identity.primary_key
                instance._state.adding = identity.is_adding
                instance._state.db = identity.alias

    @abc.abstractmethod
    def _enter_atomic(self) -> None:
        """Connect, and put the connection in an `atomic` block without beginning a transaction at the server."""

    def _leave_atomic(self) -> None:
        """Close the cursors, and leave all `atomic` blocks, including those that the application has left open."""
        raise NotImplementedError

    def _attach(self) -> None:
        self._connection.create_cursor = self._create_cursor
        self._connection._synod_branch = self

    def _detach(self) -> None:
        del self._connection.create_cursor, self._connection._synod_branch

    def _take_hooks(self) -> list[Hook]:
        hooks, self._connection.run_on_commit = self._connection.run_on_commit, []
        return [functools.partial(_run_hook, hook) for _, hook, _ in hooks]

    def _create_cursor(self, name: str | None = None) -> Any:
        cursor = type(self._connection).create_cursor(self._connection, name)
        self._cursors.add(cursor)
        return cursor

    def _close_cursors(self) -> None:
        for cursor in list(self._cursors):
            try:
                cursor.close()
            except self._connection.Database.Error as error:
                self.on_cursor_close_error(error)


async def _run_hook(hook: Callable[[], object]) -> None:
    hook()


def check_no_transaction(connection: Any) -> None:
    if connection.in_atomic_block:
        if stand_in() and _is_test_transaction(connection):
            return
        raise UsageError(
            "a scope was opened inside `atomic`, whose rollback could not undo it. Open the scope first. With "
            "ATOMIC_REQUESTS, install SynodMiddleware and put `@client.transactional` on the view or its handler "
            "method, above `api_view`. In tests, turn on `synod.testing.TestMode`, or use TransactionTestCase; see "
            "https://synod.example/blob/main/coordinator/docs/develop/python/mistakes.md#opening-a-scope-inside-a-local-transaction"
        )
    if connection.connection is not None and not connection.autocommit:
        raise UsageError("a scope was opened after `set_autocommit(False)`; end that transaction first")


def _is_test_transaction(connection: Any) -> bool:
    """Django rejects a durable block inside any other than those of `TestCase`. This one sends no statement."""
    try:
        with transaction.atomic(connection.alias, savepoint=False, durable=True):
            return True
    except RuntimeError:
        return False


def branch_of(connection: Any) -> DjangoBranch | None:
    return getattr(connection, "_synod_branch", None)
