"""What the SDK infers from a statement's text."""

import pytest

from synod._sql import may_write, savepoint_statements


@pytest.mark.parametrize(
    ("sql", "writes"),
    [
        ("SELECT date_trunc('day', now())", False),
        ("select md5('a')", False),
        ("SELECT round(1.5)", False),
        ("SELECT * FROM regexp_split_to_table('a b', ' ')", False),
        ("SELECT make_order(17)", True),
        ("SELECT * FROM add_order(17)", True),
    ],
)
def test_only_an_unknown_function_counts_as_a_write(sql, writes):
    assert may_write(sql) is writes


def test_savepoints_are_found_among_other_statements_and_comments():
    sql = "-- begin\nSAVEPOINT a; INSERT INTO log VALUES ('; RELEASE b'); ROLLBACK TO SAVEPOINT a; RELEASE a"
    assert savepoint_statements(sql) == [("savepoint", "A"), ("rollback_to", "A"), ("release", "A")]
