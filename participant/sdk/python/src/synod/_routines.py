"""Asks a server whether the functions that a query has called have written.

PostgreSQL reports what a transaction has done. MySQL and MariaDB do so only in `information_schema.innodb_trx`, which
needs a privilege and can be out of date, so this reads the functions' definitions there.
"""

import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Any

from ._sql import classify_routine

Query = Callable[[str], Awaitable[Sequence[Sequence[Any]]]]
"""Runs SQL without parameters in the transaction, and returns its rows."""

# A transaction gets an id at its first write or row lock.
_HAS_TRANSACTION_ID = "SELECT txid_current_if_assigned() IS NOT NULL"

# Earlier transactions of the connection may count too, so only a difference has a meaning.
_CHANGED_ROW_COUNT = (
    "SELECT sum(n_tup_ins + n_tup_upd + n_tup_del) FROM pg_catalog.pg_stat_xact_all_tables "
    "WHERE current_setting('track_counts')::boolean"
)

_DEFINITIONS = (
    "SELECT routine_definition FROM information_schema.routines "
    "WHERE routine_type = 'FUNCTION' AND routine_schema = {schema} AND lower(routine_name) = '{name}'"
)
_FUNCTION_NAME = re.compile(r"(?:(\w+)\.)?(\w+)")


class FunctionCalls:
    """The unknown functions that a transaction has called since some point."""

    def __init__(self, dialect: str) -> None:
        """`dialect` is SQLAlchemy's name for the server, such as `"postgresql"`."""
        self.names: set[str] = set()
        self._dialect = dialect
        self._is_since_begin = True
        self._row_count: object = None

    async def start_counting(self, query: Query) -> None:
        """Exclude the transaction's earlier writes. Call this before the first function."""
        self._is_since_begin = False
        if self._dialect == "postgresql":
            [[self._row_count]] = await query(_CHANGED_ROW_COUNT)

    async def may_have_written(self, query: Query) -> bool:
        """Return true unless the server shows that the functions have only read."""
        try:
            return await self._ask(query)
        except Exception:
            # The transaction may have failed, or the connection may be busy.
            return True

    async def _ask(self, query: Query) -> bool:
        if self._dialect in ("mysql", "mariadb"):
            return await _can_write(self.names, query)
        if self._dialect != "postgresql":
            # SQLite has no stored functions.
            return self._dialect != "sqlite"
        if self._is_since_begin:
            [[has_id]] = await query(_HAS_TRANSACTION_ID)
            return bool(has_id)
        [[row_count]] = await query(_CHANGED_ROW_COUNT)
        return row_count is None or row_count != self._row_count


async def _can_write(functions: Collection[str], query: Query) -> bool:
    """Search MySQL's stored functions, and those that they call. They cannot run dynamic SQL."""
    pending = [("database()", function) for function in functions]
    seen = set(pending)
    while pending:
        default_schema, function = pending.pop()
        parts = _FUNCTION_NAME.fullmatch(function)
        if parts is None:
            return True
        schema = f"'{parts[1]}'" if parts[1] else default_schema
        rows = await query(_DEFINITIONS.format(schema=schema, name=parts[2]))
        # A function without a schema that is not stored is built in.
        if not rows and parts[1]:
            return True
        for [definition] in rows:
            # The server hides a definition from most other logins.
            body = classify_routine(definition) if definition else None
            if body is None or body.kind == "write":
                return True
            callees = {(schema, callee) for callee in body.functions} - seen
            seen |= callees
            pending += callees
    return False
