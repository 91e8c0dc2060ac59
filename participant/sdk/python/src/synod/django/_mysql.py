"""Django's branch on MySQL and MariaDB.

The agent's scripts begin and end the transaction, and switch `autocommit`. A real `atomic` block would repeat that in
three more round trips, so this sets only the state that such a block has in Django.
"""

import contextlib
from collections.abc import Callable
from typing import Any

from django.db import Error, connections, transaction

from .. import UsageError, mysql
from ._branch import DjangoBranch


class MySqlBranch(DjangoBranch):
    ENGINE = "mysql"

    def __init__(self, connection: Any) -> None:
        super().__init__(connection)
        self.allows_multi_statements = mysql.allows_multi_statements(self._driver)

    @staticmethod
    def canceller(connection: Any) -> Callable[[], None]:
        with connection.wrap_database_errors:
            connection_id = connection.connection.thread_id()

        def cancel() -> None:
            with contextlib.closing(connections.create_connection(connection.alias)) as other, other.cursor() as cursor:
                cursor.execute("KILL QUERY %s", [connection_id])

        return cancel

    def on_cursor_close_error(self, error: Exception) -> None:
        # An error that follows a procedure's first result set appears only now. Half the procedure would commit.
        self.prevent_commit(error)

    async def begin(self) -> list[str]:
        return []

    async def run(self, sql: str, *, timeout: float | None) -> str | None:
        with self._connection.wrap_database_errors:
            if self._connection.connection is not self._driver:
                raise UsageError("the enlisted connection has been closed")
            if timeout is None:
                return await mysql.run_script(self._driver, sql)
            # Closing a cursor reads from the connection, which may belong to the script's thread afterwards.
            self._close_cursors()
            return mysql.run_script_in_thread(self._driver, sql, timeout, abandon=self._abandon)

    def _abandon(self) -> None:
        self._connection.connection = None

    def _enter_atomic(self) -> None:
        connection = self._connection
        connection.close_if_health_check_failed()
        connection.ensure_connection()
        if not isinstance(connection.connection, connection.Database.connections.Connection):
            raise UsageError(
                f"the backend {connection.settings_dict['ENGINE']} wraps or pools the driver's connections, so Synod "
                "could not close a failed one; use django.db.backends.mysql with CONN_MAX_AGE"
            )
        connection.autocommit = False
        connection.in_atomic_block = True
        connection.commit_on_exit = True
        connection.needs_rollback = False
        connection.atomic_blocks = [transaction.atomic(connection.alias)]

    def _leave_atomic(self) -> None:
        connection = self._connection
        connection.autocommit = True
        connection.in_atomic_block = False
        connection.needs_rollback = False
        connection.atomic_blocks = []
        connection.savepoint_ids = []
        connection.run_on_commit = []
        if self.must_destroy or connection.closed_in_transaction:
            with contextlib.suppress(Error):
                connection.close()
            connection.connection = None
        self._close_cursors()
