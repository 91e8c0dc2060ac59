"""The integration for Django's ORM, on PostgreSQL with psycopg 3."""

import contextlib
import weakref
from typing import Any, Unpack, cast

from django.db import DEFAULT_DB_ALIAS, connections, transaction

from ._errors import UsageError
from ._io import run
from ._publish import PublishOptions, statement
from ._scope import Hook, require

__all__ = ["enlist", "publish"]


def enlist(using: str = DEFAULT_DB_ALIAS, *, database: str | None = None) -> None:
    """Make this thread's further queries part of the current scope, as if it were an `atomic` block.

    `database` is the name at the agent, if it has several. `on_commit` hooks run after the global commit.
    """
    scope = require(is_async=False)

    async def connect() -> _Branch:
        return _Branch(using, is_in_request=scope.kind != "consumer")

    run(scope.enlist(connections[using], database, connect))


def publish(topic: str, body: object, *, using: str = DEFAULT_DB_ALIAS, **options: Unpack[PublishOptions]) -> None:
    """Publish a message if the current transaction commits. A body other than bytes or str is sent as JSON."""
    engine = "mysql" if connections[using].vendor == "mysql" else "postgres"
    with connections[using].cursor() as cursor:
        cursor.execute(*statement(engine, "%({})s", topic, body, options))


class _Branch:
    engine = "postgres"
    handle = None

    def __init__(self, using: str, *, is_in_request: bool) -> None:
        self._using, self._is_in_request = using, is_in_request
        self._connection = cast(Any, connections[using])
        if self._connection.vendor != "postgresql" or self._connection.Database.__name__ != "psycopg":
            raise UsageError("with Django, only PostgreSQL with psycopg 3 is supported")
        if self._connection.in_atomic_block:
            raise UsageError(
                "a branch cannot be prepared inside `atomic`. Enlist first; mark the view with "
                "`non_atomic_requests`; in tests, use TransactionTestCase"
            )
        if not self._connection.settings_dict["AUTOCOMMIT"]:
            raise UsageError("a database with `AUTOCOMMIT: False` cannot be enlisted")
        self._atomic = transaction.atomic(using)
        try:
            self._atomic.__enter__()
        except BaseException:
            self._connection.close()
            raise
        # The agent's script makes its own transaction writable. One that follows a stray ROLLBACK is not.
        self._driver = self._connection.connection
        self._was_read_only, self._driver.read_only = self._driver.read_only, True
        # Afterwards, a cursor would write on its own, or in the transaction of the connection's next borrower.
        self._cursors: weakref.WeakSet[Any] = weakref.WeakSet()
        self._connection.create_cursor = self._create_cursor

    def _create_cursor(self, name: str | None = None) -> Any:
        self._cursors.add(cursor := type(self._connection).create_cursor(self._connection, name))
        return cursor

    def _close_cursors(self) -> None:
        for cursor in list(self._cursors):
            with contextlib.suppress(self._connection.Database.Error):
                cursor.close()

    async def run(self, sql: str) -> None:
        # Unlike the driver's cursor, Django's refuses to run after `set_rollback` or an ignored error.
        with self._connection.cursor() as cursor:
            cursor.execute(sql)

    async def flush(self) -> list[Hook]:
        if self._connection.savepoint_ids:
            raise UsageError("an `atomic` block is still open")
        self._close_cursors()
        hooks, self._connection.run_on_commit = self._connection.run_on_commit, []
        return [hook for _, hook, _ in hooks]

    async def close(self, *, failed: bool) -> None:
        try:
            del self._connection.create_cursor
            self._close_cursors()
            transaction.set_rollback(True, self._using)
            self._atomic.__exit__(None, None, None)
        finally:
            with contextlib.suppress(self._connection.Database.Error):
                self._driver.read_only = self._was_read_only
            # Django does this at the end of a request, and a worker has none.
            if failed or not self._is_in_request:
                self._connection.close_if_unusable_or_obsolete()

    def settle(self, *, aborted: bool) -> None:
        pass
