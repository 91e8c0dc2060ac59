"""A registered database, which joins a scope at its first use."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

from django.db import Error, connections

from .. import in_scope
from ..integration import Database, run_blocking
from ._branch import OTHER_THREAD, DjangoBranch, branch_of

# The default `min_size` of psycopg's pool, which is also its limit if it has no `max_size`.
_DEFAULT_POOL_SIZE = 4

registered_aliases: dict[str, "RegisteredAlias"] = {}


class RegisteredAlias(Database[DjangoBranch]):
    def __init__(self, alias: str, name: str | None, branch_class: type[DjangoBranch]) -> None:
        super().__init__(name, max_connections=_max_connections(connections[alias]), is_async=False)
        self._alias = alias
        self._branch_class = branch_class

    def before_use(self, connection: Any) -> None:
        """Enlist the connection if the caller is in a scope."""
        if branch := branch_of(connection):
            branch.check_statement()
        elif not in_scope() or connection is not connections[self._alias]:
            self.check_unenlisted()
        else:
            self.enlist_implicitly()

    def enlist_implicitly(self) -> None:
        connection = connections[self._alias]

        async def connect(timeout: float) -> DjangoBranch:
            return self._branch_class(connection)

        needs_pool = connection.connection is None and connection.settings_dict["OPTIONS"].get("pool")
        branch = run_blocking(self.enlist(connect, has_connection=not needs_pool))
        if branch is not branch_of(connection):
            branch.reject(OTHER_THREAD)

    @contextlib.contextmanager
    def suspend(self) -> Iterator[None]:
        original = connections[self._alias]
        connection = self._create_substitute(original) if original.in_atomic_block else original
        was_connected = connection.connection is not None
        connections[self._alias] = connection
        try:
            yield
        finally:
            connections[self._alias] = original
            if connection.connection is not None and not was_connected:
                connection.close()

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


def _max_connections(connection: Any) -> int | None:
    # Asking for `connection.pool` would create it, before a test runner has switched to its own database.
    options = connection.settings_dict["OPTIONS"].get("pool")
    if not options:
        return None
    if options is True:
        return _DEFAULT_POOL_SIZE
    return int(options.get("max_size") or options.get("min_size", _DEFAULT_POOL_SIZE))
