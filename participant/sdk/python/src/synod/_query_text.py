"""Returns the text of a query that is not a string: bytes, an object of `psycopg.sql`, or a template string."""

import sys
from collections.abc import Iterable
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
    sql = sys.modules.get("psycopg.sql")
    return _text_of_parts((query,), sql, with_names) if sql else _WORD


def _text_of_parts(parts: Iterable[Any], sql: Any, with_names: bool) -> str:
    text = ""
    for part in parts:
        if isinstance(part, sql.SQL):
            text += part.as_string(None)
        elif isinstance(part, sql.Identifier):
            text += part.as_string(None) if with_names else _WORD
        elif isinstance(part, sql.Composed):
            text += _text_of_parts(part, sql, with_names)
        elif hasattr(part, "interpolations"):
            text += _text_of_template(part, sql, with_names)
        else:
            text += _WORD
    return text


def _text_of_template(template: Iterable[Any], sql: Any, with_names: bool) -> str:
    """psycopg formats an interpolation as an identifier with `:i`, as SQL with `:q`, and otherwise as a value."""
    text = ""
    for part in template:
        if isinstance(part, str):
            text += part
        elif part.format_spec == "i" and with_names and isinstance(part.value, str):
            text += sql.Identifier(part.value).as_string(None)
        elif part.format_spec in ("i", "q"):
            text += _text_of_parts((part.value,), sql, with_names)
        else:
            text += _WORD
    return text
