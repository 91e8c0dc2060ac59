"""Classifies a statement by its text. No driver reports what a statement will do before it is sent."""

import re
from typing import Literal, NamedTuple

from ._builtins import READING_CALLS, READING_PREFIXES
from ._query_text import query_text

# A "call" is a query that calls an unknown function, so only the server knows whether it writes.
Kind = Literal["read", "call", "write", "setting", "begin", "end", "savepoint", "release", "rollback_to"]


class Statement(NamedTuple):
    kind: Kind
    savepoint: str = ""
    # The unknown functions of a call, in lower case.
    functions: frozenset[str] = frozenset()
    begins_transaction: bool = False


_READ = Statement("read")
_WRITE = Statement("write")

# A longer statement usually has its values in its text, and does not recur.
_MAX_CACHED_LENGTH = 4096
_MAX_CACHED_COUNT = 2048

_cache: dict[str, Statement] = {}
# The reads in the cache. A guard can look here without calling a function.
known_reads: set[str] = set()

# Comments, psycopg's placeholders and strings, and then quoted names. MySQL runs what is in `/*! */`.
_QUOTED = r"""--[^\n]*|/\*(?!M?!).*?\*/|%\(\w+\)s|\$(?<!\w\$)(\w*)\$.*?\$\1\$|{string}|("[^"]*"|`[^`]*`)"""
_STANDARD_QUOTED = re.compile(_QUOTED.format(string="'[^']*'"), re.DOTALL)
_BACKSLASH_QUOTED = re.compile(_QUOTED.format(string=r"'(?:[^'\\]++|\\.)*'"), re.DOTALL)
_NOT_WORD = re.compile(r"\W")

# The other patterns are for a statement in lower case, without its comments and strings.
_FIRST_WORD = re.compile(r"[\s(]*(\w*)")
_WRITING_WORD = re.compile(r"(?<![\w\".:@])(?:(for|key)\s+update|update|delete|into(?!\s*@))\b")
# After these words and after a cast, a name has a list of columns or a precision.
_CALL = re.compile(r"(\b(?:as|with|recursive)\s++|::\s*+)?(?<![\w\"$])((?:[\w\"$]++\s*+\.\s*+)*+[\w\"$]++)\s*+\(")
_SAVEPOINT_NAME = re.compile(r"\"?([^\s\"]+)\"?\s*$")
_ROLLBACK_TO = re.compile(r"\s*rollback\s+((work|transaction)\s+)?to\b")
_SET_STATEMENT = re.compile(r"\s*set\s+statement\b.*?\bfor\b", re.DOTALL)
_COPY_TO_CLIENT = re.compile(r"\s*copy\b\s*+(?P<source>.*)\bto\s+stdout\b", re.DOTALL)

_SAVEPOINT_WORD = re.compile(r"savepoint|release|rollback", re.IGNORECASE)
_UNLOCK = re.compile(r"\b(pg_advisory_unlock(_all)?|RELEASE_LOCK|RELEASE_ALL_LOCKS)\s*\(", re.IGNORECASE)

_QUERIES = ("select", "with", "values", "table", "explain", "declare")
_SAVEPOINT_KINDS: dict[str, Kind] = {"savepoint": "savepoint", "release": "release", "rollback": "rollback_to"}
_KINDS: dict[str, Kind] = {
    "reset": "setting",
    "show": "read",
    "describe": "read",
    "fetch": "read",
    "close": "read",
    "pragma": "read",
    "begin": "begin",
    "start": "begin",
    "commit": "end",
    "end": "end",
    "rollback": "end",
    "abort": "end",
}


def classify(sql: str) -> Statement:
    """Return what a string does. Anything unknown counts as a write, and so do several statements with one."""
    statement = _cache.get(sql)
    if statement is None:
        statement = _classify(sql)
        if len(_cache) >= _MAX_CACHED_COUNT:
            _cache.clear()
            known_reads.clear()
        if len(sql) <= _MAX_CACHED_LENGTH:
            _cache[sql] = statement
            if statement.kind == "read":
                known_reads.add(sql)
    return statement


def may_write(sql: object) -> bool:
    """Return whether SQL may change data. A query may, unless it calls only built-in functions that change no rows."""
    return classify(query_text(sql)).kind in ("write", "call")


def unknown_functions(sql: object) -> frozenset[str]:
    """Return the functions that a query calls, if they are the only reason that it may write."""
    statement = classify(query_text(sql))
    return statement.functions if statement.kind == "call" else frozenset()


def savepoint_statements(sql: str) -> list[Statement]:
    """Return the statements of a string that create, release or roll back a savepoint, in order."""
    if not _SAVEPOINT_WORD.search(sql):
        return []
    return [each for each in map(_classify_one, _readings(sql)[0].split(";")) if each.savepoint]


def releases_session_lock(sql: str) -> bool:
    return _UNLOCK.search(sql) is not None


def classify_routine(body: str) -> Statement:
    """Classify the body of a stored function of MySQL or MariaDB, where `INTO` can also assign to a variable."""
    code = " ".join(_readings(body))
    if re.search(r"\b(insert|replace(?!\s*\()|(?<!for )update|delete|call)\b", code):
        return _WRITE
    return _classify_calls(code, _READ)


def _classify(sql: str) -> Statement:
    # MySQL's drivers put the values in the text, so the cache misses. The usual statements must be fast without it.
    first_word = sql[:7].upper()
    if first_word in ("INSERT ", "UPDATE ", "DELETE "):
        return _WRITE
    if first_word == "SELECT " and "(" not in sql and ";" not in sql and "into" not in sql.lower():
        return _READ
    statements = [_classify_one(each) for reading in _readings(sql) for each in reading.split(";")]
    if len(statements) == 1:
        return statements[0]
    kinds = [each.kind for each in statements]
    by_priority: list[Kind] = ["write", "call", *(kind for kind in kinds if kind != "setting"), "setting"]
    return Statement(
        next(kind for kind in by_priority if kind in kinds),
        functions=frozenset().union(*(each.functions for each in statements)),
        begins_transaction="begin" in kinds,
    )


def _readings(sql: str) -> list[str]:
    """Return SQL in lower case, without its comments and strings.

    Whether a backslash escapes a quote depends on the server and its settings, so there may be two results.
    """
    patterns = [_STANDARD_QUOTED, _BACKSLASH_QUOTED] if "\\'" in sql else [_STANDARD_QUOTED]
    readings = [pattern.sub(_without_content, sql).lower() for pattern in patterns]
    return [reading for reading in readings if "'" not in reading] or readings


def _without_content(quoted: re.Match[str]) -> str:
    name = quoted[2]
    return f' "{_NOT_WORD.sub("_", name[1:-1])}" ' if name else " "


def _classify_one(sql: str) -> Statement:
    # MariaDB has `SET STATEMENT settings FOR statement`.
    if prefix := _SET_STATEMENT.match(sql):
        return _classify_one(sql[prefix.end() :])
    if copy := _COPY_TO_CLIENT.match(sql):
        # The source is a query in parentheses, or a table.
        return _classify_one(copy["source"]) if copy["source"].startswith("(") else _READ
    word = match[1] if (match := _FIRST_WORD.match(sql)) else ""
    if word in _QUERIES:
        writes = any(not clause[1] for clause in _WRITING_WORD.finditer(sql))
        return _WRITE if writes else _classify_calls(sql, _READ)
    if word == "set" or not sql.strip():
        return _classify_calls(sql, Statement("setting"))
    if word in ("savepoint", "release") or _ROLLBACK_TO.match(sql):
        name = _SAVEPOINT_NAME.search(sql)
        return Statement(_SAVEPOINT_KINDS[word], name[1] if name else "")
    kind = _KINDS.get(word, "write")
    return Statement(kind, begins_transaction=kind == "begin")


def _classify_calls(sql: str, otherwise: Statement) -> Statement:
    names = {"".join(name.split()) for declaration, name in _CALL.findall(sql) if not declaration}
    unknown = frozenset(name.replace('"', "") for name in names if not _is_reading(name))
    return Statement("call", functions=unknown) if unknown else otherwise


def _is_reading(function: str) -> bool:
    name = function.removeprefix("pg_catalog.")
    return name in READING_CALLS or (name.startswith(READING_PREFIXES) and "." not in name)
