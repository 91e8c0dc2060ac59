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
_SAVEPOINT_WORD = re.compile(r"savepoint|release|rollback", re.IGNORECASE)
_ROLLBACK_TO = re.compile(r"\s*ROLLBACK\s+((WORK|TRANSACTION)\s+)?TO\b")
# A query that does nothing but call a function, which is how PostgreSQL's applications run their routines.
_FUNCTION_CALL = re.compile(r"\s*SELECT\s+(?:\*\s+FROM\s+(?=[\w.\"]+\()|(?![\s\S]*\bFROM\b))([\w.\"]+)\(")
_READING_FUNCTION = re.compile(
    r"(PG_|CURRENT_|TXID_|JSON|TO_|GEN_RANDOM|UUID|REGEXP_|ST_|UTC_)\S*"
    r"|ABS|AGE|ARRAY|ARRAY_LENGTH|ARRAY_TO_STRING|CAST|CEIL|CHAR_LENGTH|CLOCK_TIMESTAMP|COALESCE|CONCAT|CONCAT_WS"
    r"|CONNECTION_ID|CONVERT|CONVERT_TZ|COUNT|CURDATE|CURRVAL|CURTIME|DATABASE|DATE|DATE_ADD|DATE_FORMAT|DATE_PART"
    r"|DATE_SUB|DATE_TRUNC|DATEDIFF|DECODE|ENCODE|EXISTS|EXTRACT|FLOOR|FORMAT|FOUND_ROWS|FROM_UNIXTIME"
    r"|GENERATE_SERIES|GET_LOCK|GREATEST|HASHTEXT|HEX|IF|IFNULL|LAST_INSERT_ID|LASTVAL|LEAST|LEFT|LENGTH|LOWER"
    r"|MAKE_DATE|MAKE_INTERVAL|MAKE_TIMESTAMP|MD5|MOD|NEXTVAL|NOW|NULLIF|POWER|RAND|RANDOM|RELEASE_LOCK|REPLACE"
    r"|RIGHT|ROUND|ROW_COUNT|SET_CONFIG|SHA2|SHA256|SLEEP|SPLIT_PART|SQRT|STATEMENT_TIMESTAMP|STRING_TO_ARRAY"
    r"|SUBSTR|SUBSTRING|SYSDATE|TIMESTAMPDIFF|TIMEZONE|TRANSACTION_TIMESTAMP|TRIM|TRUNC|UNIX_TIMESTAMP|UNNEST"
    r"|UPPER|VERSION"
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


def savepoint_statements(sql: str) -> list[Statement]:
    """Return the statements of a string that create, release or roll back a savepoint, in order."""
    if not _SAVEPOINT_WORD.search(sql):
        return []
    return [each for each in _classify_each(sql) if each.kind in ("savepoint", "release", "rollback_to")]


def releases_session_lock(sql: str) -> bool:
    return _UNLOCK.search(sql) is not None


def _classify(sql: str) -> Statement:
    # MySQL's drivers put the values in the text, so the cache misses. The usual statements must be fast without it.
    first_word = sql[:6].upper()
    if first_word in ("INSERT", "UPDATE", "DELETE"):
        return _WRITE
    if first_word == "SELECT" and ";" not in sql and _BEGINS_WITH_COLUMN.match(sql, 6):
        return _READ
    first, *others = _classify_each(sql)
    if _WRITE in others:
        return _WRITE
    return _READ if first.kind == "setting" and _READ in others else first


_classify_cached = functools.lru_cache(maxsize=1024)(_classify)


def _classify_each(sql: str) -> list[Statement]:
    return [_classify_one(each) for each in _COMMENTS_AND_STRINGS.sub(" ", sql).upper().split(";")]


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
