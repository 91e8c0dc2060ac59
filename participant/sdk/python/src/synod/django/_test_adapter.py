"""The adapter for the test mode, in which a scope is an `atomic` block on any database."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from django.db import transaction

from ..integration import Hook, StandIn, claim_connection, wrap_method
from ._branch import DjangoBranch


class LocalBranch(DjangoBranch):
    ENGINE = "local"

    def __init__(self, connection: Any, stand_in: StandIn) -> None:
        self._is_savepoint: bool = connection.in_atomic_block
        self._block = transaction.atomic(connection.alias)
        super().__init__(connection)
        self._complete = stand_in.hold(self._leave_own_block)

    @property
    def shares_connection(self) -> bool:
        """Whether `outside` must use this connection. Another would miss the test's rows, or find SQLite locked."""
        return self._is_savepoint or self._connection.vendor == "sqlite"

    @contextlib.contextmanager
    def lend_connection(self) -> Iterator[None]:
        """Let other code use the connection as if it had no branch and no `atomic` block."""
        connection = self._connection
        self._detach()
        # An error in that code must not break the scope's transaction. An exception alone undoes nothing.
        savepoint = transaction.atomic(connection.alias)
        with contextlib.ExitStack() as stack:
            stack.callback(self._attach)
            savepoint.__enter__()
            stack.callback(savepoint.__exit__, None, None, None)
            stack.callback(setattr, connection, "atomic_blocks", connection.atomic_blocks)
            connection.atomic_blocks = []
            yield

    async def begin(self) -> list[str]:
        claim_connection(self._driver)
        return []

    async def run(self, sql: str, *, timeout: float | None) -> None:
        # `assertNumQueries` does not count the statements on the driver's own cursor.
        with self._connection.wrap_database_errors, contextlib.closing(self._driver.cursor()) as cursor:
            cursor.execute(sql)

    async def close(self, *, failed: bool) -> None:
        self._detach()
        self._close_cursors()
        if failed:
            await self._complete(False)
            self.settle(aborted=True)

    def _take_hooks(self) -> list[Hook]:
        # Existing tests expect Django's hooks to wait for their transaction, and use `captureOnCommitCallbacks`.
        return [] if self._is_savepoint else super()._take_hooks()

    def _enter_atomic(self) -> None:
        self._block.__enter__()

    async def _leave_own_block(self, commit: bool) -> None:
        connection = self._connection
        while self._block in connection.atomic_blocks:
            if not commit:
                connection.set_rollback(True)
            connection.atomic_blocks[-1].__exit__(None, None, None)


def undo_on_rollback(connection: Any, undo: Callable[[], None]) -> None:
    """Call `undo` if the connection's transaction rolls back, or a savepoint that is open now."""
    if not connection.get_autocommit():
        if "_synod_undo_log" not in vars(connection):
            vars(connection)["_synod_undo_log"] = _install_undo_log(connection)
        vars(connection)["_synod_undo_log"].append(undo)


def _install_undo_log(connection: Any) -> list[Any]:
    # The ids of savepoints and the functions to call, in the order of their creation.
    log: list[Any] = []

    def on_savepoint(savepoint: Callable[[], str | None]) -> str | None:
        if savepoint_id := savepoint():
            log.append(savepoint_id)
        return savepoint_id

    def on_rollback(roll_back: Callable[..., None], *savepoint_id: str) -> None:
        roll_back(*savepoint_id)
        # A savepoint that is not in the log is older than all its entries.
        while log and log[-1] not in savepoint_id:
            if callable(entry := log.pop()):
                entry()

    def on_commit(commit: Callable[[], None]) -> None:
        commit()
        log.clear()

    wrap_method(connection, "savepoint", on_savepoint)
    wrap_method(connection, "commit", on_commit)
    for name in ("savepoint_rollback", "rollback"):
        wrap_method(connection, name, on_rollback)
    return log
