"""Django's branch on PostgreSQL. Importing this needs psycopg 3."""

import contextlib
from collections.abc import Callable
from typing import Any

from django.db import transaction

from .. import libpq
from ._branch import DjangoBranch


class PostgresBranch(DjangoBranch):
    ENGINE = "postgres"

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self._was_read_only = self._driver.read_only

    @staticmethod
    def canceller(connection: Any) -> Callable[[], None]:
        driver = connection.connection

        def cancel() -> None:
            if driver.info.transaction_status.name == "ACTIVE":
                driver.cancel_safe()

        return cancel

    async def begin(self) -> list[str]:
        # The driver begins a transaction of its own only after a stray ROLLBACK. That one must not write.
        self._driver.read_only = True
        return libpq.begin_statements(self._driver)

    async def run(self, sql: str, *, timeout: float | None) -> str | None:
        # This raises if the driver's connection has been returned to its pool.
        self._connection.ensure_connection()
        with self._connection.wrap_database_errors:
            return await libpq.run_script(self._driver, sql)

    async def abandon(self) -> None:
        await libpq.evict(self._driver)

    def _enter_atomic(self) -> None:
        transaction.atomic(self._connection.alias).__enter__()

    def _leave_atomic(self) -> None:
        connection = self._connection
        try:
            if self.must_destroy and connection.connection is self._driver:
                # A pool would take back an open connection. Closing it inside `atomic` keeps Django from reconnecting.
                self._driver.close()
                connection.close()
            self._close_cursors()
            for block in reversed(connection.atomic_blocks.copy()):
                connection.set_rollback(True)
                block.__exit__(None, None, None)
        finally:
            with contextlib.suppress(connection.Database.Error):
                self._driver.read_only = self._was_read_only
            if self._driver.closed:
                connection.close_if_unusable_or_obsolete()
