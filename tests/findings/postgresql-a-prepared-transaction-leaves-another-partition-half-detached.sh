#!/usr/bin/env bash
# PostgreSQL 18.6: a prepared transaction has written to one partition of a table. DETACH PARTITION ... CONCURRENTLY of
# *another* partition waits for it, fails at lock_timeout, and leaves that other partition half detached: the table
# hides its rows and rejects inserts into it until an operator runs DETACH ... FINALIZE. One forgotten prepared
# transaction can therefore break a table that is partitioned by day and drops its oldest partition every night.
#
# Observed: the rows before; the error codes of DETACH and of an INSERT into that partition; the rows after
#   2 rows, 55P03, 23514, 1 rows
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets PostgreSQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
chmod 755 "$work"
micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge postgresql=18.6
bin=$work/root/bin
"$bin/postgres" --version
mkdir data
as=()
if [ "$(id -u)" = 0 ]; then chown nobody data && as=(setpriv --reuid=nobody --clear-groups); fi
"${as[@]}" "$bin/initdb" -D data -U postgres --encoding=UTF8 --locale=C.UTF-8 --auth=trust >/dev/null
"${as[@]}" "$bin/postgres" -D data -k "$work/data" -c listen_addresses= -c max_prepared_transactions=5 >log 2>&1 &
server=$!
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --target "$work/python" pg8000==1.31.2 2>pip.log
cat >client.py <<'PYTHON'
import sys, time
import pg8000.native

def connect():
    for _ in range(100):
        try:
            return pg8000.native.Connection("postgres", unix_sock=sys.argv[1])
        except Exception:
            time.sleep(0.1)

session = connect()
def run(*statements):
    for statement in statements:
        try:
            rows = session.run(statement)
        except pg8000.native.DatabaseError as error:
            return error.args[0]["C"]
    return f"{rows[0][0]} rows" if rows else "OK"

run("CREATE TABLE t (day INT) PARTITION BY LIST (day)", "CREATE TABLE day1 PARTITION OF t FOR VALUES IN (1)",
    "CREATE TABLE day2 PARTITION OF t FOR VALUES IN (2)", "INSERT INTO t VALUES (1), (2)")
count = "SELECT count(*) FROM t"
seen = [run(count)]
run("BEGIN", "INSERT INTO t VALUES (2)", "PREPARE TRANSACTION 'forgotten'", "SET lock_timeout = '500ms'")
seen += [run("ALTER TABLE t DETACH PARTITION day1 CONCURRENTLY"), run("INSERT INTO t VALUES (1)"), run(count)]
print(", ".join(seen))
PYTHON
seen=$(PYTHONPATH=$work/python python3 client.py "$work/data/.s.PGSQL.5432")
echo "$seen"
[ "$seen" = "2 rows, 55P03, 23514, 1 rows" ]
