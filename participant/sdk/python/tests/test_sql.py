"""What the SDK infers from a statement's text."""

import json
from pathlib import Path

import pytest

from synod._builtins import READING_CALLS, READING_PREFIXES
from synod._sql import may_write, savepoint_statements

SHARED = json.loads((Path(__file__).parents[2] / "statements.json").read_text())

READS = [
    r"SELECT 'O\'Brien; debit(1)', count(*) FROM notes",
    r"SELECT count(*) FROM notes WHERE text LIKE 'a' ESCAPE '\'",
    "SELECT $body$ debit(1); $body$, $1::character(3)",
    "SELECT count(*) FROM notes WHERE id = %(update)s",
    "WITH RECURSIVE numbers(n) AS (SELECT 1) SELECT n FROM numbers",
    "SELECT count(*) INTO @total FROM orders",
    "COPY accounts (balance) TO STDOUT",
    "COPY (SELECT count(*) FROM accounts) TO STDOUT (FORMAT csv)",
]
WRITES = [
    r"SELECT 'O\'Brien', debit(1), 'O\'Hara'",
    r"SELECT '\', debit(1), '\'",
    """SELECT 1 AS "it's", debit(1), 2 AS "it's" """,
    "SELECT billing . round(1)",
    "SELECT pg_jobs.claim(1)",
    "SELECT debit/* all */(150)",
    "SET @balance = debit(150)",
    "COPY accounts (balance) FROM STDIN",
    "COPY (DELETE FROM accounts RETURNING id) TO STDOUT",
    "COPY (SELECT debit(150)) TO STDOUT",
]


def test_functions_are_those_of_all_sdks():
    assert sorted(READING_CALLS) == sorted(SHARED["reading_calls"])
    assert sorted(READING_PREFIXES) == sorted(SHARED["reading_prefixes"])


@pytest.mark.parametrize("sql", SHARED["reads"] + READS)
def test_query_with_only_built_in_functions_reads(sql):
    assert not may_write(sql)


@pytest.mark.parametrize("sql", SHARED["may_write"] + WRITES)
def test_anything_else_may_write(sql):
    assert may_write(sql)


def test_savepoints_are_found_among_other_statements_and_comments():
    sql = "-- begin\nSAVEPOINT a; INSERT INTO log VALUES ('; RELEASE b'); ROLLBACK TO SAVEPOINT \"a\"; RELEASE A"
    found = [(each.kind, each.savepoint) for each in savepoint_statements(sql)]
    assert found == [("savepoint", "a"), ("rollback_to", "a"), ("release", "a")]
