"""Classifies a statement by its text. No driver reports what a statement will do before it is sent."""

import functools
import re
from typing import Literal, NamedTuple

Kind = Literal["read", "write", "setting", "begin", "end", "savepoint", "release", "rollback_to"]


class Statement(NamedTuple):
    kind: Kind
    savepoint: str = ""


_READ = Statement("read")
_WRITE = Statement("write")

# A longer statement usually has its values in its text, and does not recur.
_MAX_CACHED_LENGTH = 4096

_COMMENTS_AND_STRINGS = re.compile(r"--[^\n]*|/\*(?!!).*?\*/|'[^']*'", re.DOTALL)
_FIRST_WORD = re.compile(r"[\s(]*(\w*)")
_BEGINS_WITH_COLUMN = re.compile(r"\s+(\*\s+FROM\s+)?[\w.\"`]+(,|\s|$)", re.IGNORECASE)
_WRITING_CLAUSE = re.compile(r"\b(INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO|UPDATE\s+(\S+\s+){1,4}SET)\b")
_SAVEPOINT_NAME = re.compile(r"[\"`]?([^\s\"`]+)[\"`]?\s*$")
_ROLLBACK_TO = re.compile(r"\s*ROLLBACK\s+((WORK|TRANSACTION)\s+)?TO\b")
# A query that does nothing but call a function, which is how PostgreSQL's applications run their routines.
_FUNCTION_CALL = re.compile(r"\s*SELECT\s+(?:\*\s+FROM\s+(?=[\w.\"]+\()|(?![\s\S]*\bFROM\b))([\w.\"]+)\(")
_READING_FUNCTION = re.compile(
    r"(PG_|CURRENT_|TXID_|JSON|TO_|GEN_RANDOM|UUID)\S*|CAST|CLOCK_TIMESTAMP|COALESCE|CONCAT|CONNECTION_ID|COUNT|CURRVAL"
    r"|DATABASE|EXISTS|FOUND_ROWS|GENERATE_SERIES|GET_LOCK|LAST_INSERT_ID|LASTVAL|LOWER|NEXTVAL|NOW|RAND|RANDOM"
    r"|RELEASE_LOCK|ROW_COUNT|SET_CONFIG|SLEEP|UNNEST|UPPER|VERSION"
)
_UNLOCK = re.compile(r"\b(pg_advisory_unlock(_all)?|RELEASE_LOCK|RELEASE_ALL_LOCKS)\s*\(", re.IGNORECASE)

_QUERIES = ("SELECT", "WITH", "VALUES", "TABLE", "EXPLAIN", "DECLARE")
_KINDS: dict[str, Kind] = {
    "": "setting",
    "SET": "setting",
    "RESET": "setting",
    "SHOW": "read",
    "DESCRIBE": "read",
    "FETCH": "read",
    "CLOSE": "read",
    "PRAGMA": "read",
    "BEGIN": "begin",
    "START": "begin",
    "COMMIT": "end",
    "END": "end",
    "ROLLBACK": "end",
    "ABORT": "end",
}


def classify(sql: str) -> Statement:
    """Return what a statement does. Anything unknown counts as a write, and so do several statements with one."""
    return _classify_cached(sql) if len(sql) <= _MAX_CACHED_LENGTH else _classify(sql)


def may_write(sql: str) -> bool:
    """Return whether SQL may change data. It misses a function that writes, if a query calls it for a table's rows."""
    return classify(sql).kind == "write"


def releases_session_lock(sql: str) -> bool:
    return _UNLOCK.search(sql) is not None


def _classify(sql: str) -> Statement:
    # MySQL's drivers put the values in the text, so the cache misses. The usual statements must be fast without it.
    first_word = sql[:6].upper()
    if first_word in ("INSERT", "UPDATE", "DELETE"):
        return _WRITE
    if first_word == "SELECT" and ";" not in sql and _BEGINS_WITH_COLUMN.match(sql, 6):
        return _READ
    first, *others = map(_classify_one, _COMMENTS_AND_STRINGS.sub(" ", sql).upper().split(";"))
    if _WRITE in others:
        return _WRITE
    return _READ if first.kind == "setting" and _READ in others else first


_classify_cached = functools.lru_cache(maxsize=1024)(_classify)


def _classify_one(sql: str) -> Statement:
    word = match[1] if (match := _FIRST_WORD.match(sql)) else ""
    if word in _QUERIES:
        call = _FUNCTION_CALL.match(sql)
        calls_routine = call is not None and not _READING_FUNCTION.fullmatch(call[1])
        return _WRITE if calls_routine or _WRITING_CLAUSE.search(sql) else _READ
    # MariaDB has `SET STATEMENT ... FOR UPDATE ...`.
    if word == "SET" and _WRITING_CLAUSE.search(sql):
        return _WRITE
    if word in ("SAVEPOINT", "RELEASE") or _ROLLBACK_TO.match(sql):
        kinds: dict[str, Kind] = {"SAVEPOINT": "savepoint", "RELEASE": "release", "ROLLBACK": "rollback_to"}
        name = _SAVEPOINT_NAME.search(sql)
        return Statement(kinds[word], name[1] if name else "")
    return Statement(_KINDS.get(word, "write"))
