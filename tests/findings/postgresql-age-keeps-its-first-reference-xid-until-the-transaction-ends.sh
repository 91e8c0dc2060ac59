#!/usr/bin/env bash
# PostgreSQL 18.6: in a transaction without an id, age(xid) counts from the next transaction id as of its *first* call.
# Later calls reuse that value, even in a new statement at READ COMMITTED whose snapshot shows the newer transactions.
# A reader that derives the next id from age() therefore misses writers that have begun since, and the age of a row that
# it can see is negative.
#
# Observed: the age of an old row, before and after five commits of others; that of the newest row; the old row's age in a
# new transaction
#   1, 1, -4, 6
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
"${as[@]}" "$bin/postgres" -D data -k "$work/data" -c listen_addresses= >log 2>&1 &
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

reader, writer = connect(), connect()
def age(n):
    return str(reader.run(f"SELECT age(xmin) FROM t WHERE n = {n}")[0][0])

writer.run("CREATE TABLE t (n INT)")
writer.run("INSERT INTO t VALUES (0)")
reader.run("BEGIN ISOLATION LEVEL READ COMMITTED")
seen = [age(0)]
for n in range(1, 6):
    writer.run(f"INSERT INTO t VALUES ({n})")
seen += [age(0), age(5)]
reader.run("COMMIT")
print(", ".join(seen + [age(0)]))
PYTHON
seen=$(PYTHONPATH=$work/python python3 client.py "$work/data/.s.PGSQL.5432")
echo "$seen"
[ "$seen" = "1, 1, -4, 6" ]
