"""Returns the text of a query that is not a string: bytes, an object of `psycopg.sql`, or a template string."""

import sys
from typing import Any

# Stands in for a value, and for a query of an unknown type, which then counts as a write.
_WORD = "x"


def query_text(query: object, *, with_names: bool = True) -> str:
    """Return text that has the query's classification. It has a word in place of each value, so it cannot be run.

    Without `with_names`, that word also replaces each identifier, whose quoting takes much longer.
    """
    if isinstance(query, str):
        return query
    if isinstance(query, bytes | bytearray):
        return query.decode("latin-1")
    # The application has imported this module if the query needs it.
    sql: Any = sys.modules.get("psycopg.sql")
    if sql is None:
        return _WORD
    if isinstance(query, sql.SQL) or (with_names and isinstance(query, sql.Identifier)):
        return str(query.as_string(None))
    if isinstance(query, sql.Composed):
        return "".join([query_text(part, with_names=with_names) for part in query])
    if hasattr(query, "interpolations"):
        return _template_text(query, sql, with_names)
    return _WORD


def _template_text(template: Any, sql: Any, with_names: bool) -> str:
    """psycopg formats an interpolation as an identifier with `:i`, as SQL with `:q`, and otherwise as a value."""
    parts: list[object] = []
    for part in template:
        if isinstance(part, str):
            parts.append(part)
        elif part.format_spec == "i" and isinstance(part.value, str):
            parts.append(sql.Identifier(part.value))
        else:
            parts.append(part.value if part.format_spec in ("i", "q") else _WORD)
    return "".join([query_text(part, with_names=with_names) for part in parts])
