#!/usr/bin/env bash
# PostgreSQL 18.6 and 15.6: a queue table has never been analyzed, and is trimmed with `DELETE ... WHERE id IN (SELECT
# id ... LIMIT 1000)`, the usual way to delete a batch since DELETE has no LIMIT. The planner estimates one row and
# chooses a nested loop join. The subquery with the LIMIT is not materialized, so it is executed again for each row of
# the table: 5000 times for 5000 rows. With 17,000 rows and a LIMIT of 4096, the statement took 43 s. A new table that
# fills quickly is in this state until autovacuum runs, a minute later by default. `id < (SELECT ... OFFSET 1000 LIMIT
# 1)` executes its subquery once.
#
# Observed in each version: the subquery of the first form is executed 5000 times, and that of the second form once
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets PostgreSQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
chmod 755 "$work"
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid=nobody --clear-groups); fi

explain() { # explain VERSION: prints how often each subquery is executed in that version
    micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge "postgresql=$1" >&2
    mkdir data
    if [ "$(id -u)" = 0 ]; then chown nobody data; fi
    "${as[@]}" root/bin/initdb -D data -U postgres --encoding=UTF8 --locale=C.UTF-8 --auth=trust >/dev/null
    # In single-user mode, the server reads statements from stdin and runs no autovacuum.
    {
        echo "CREATE TABLE queue (shop TEXT, topic TEXT, id BIGINT, PRIMARY KEY (shop, topic, id))"
        echo "INSERT INTO queue SELECT 'north', 'orders', n FROM generate_series(1, 5000) n"
        of="shop = 'north' AND topic = 'orders'"
        first="SELECT id FROM queue WHERE $of AND id < 4000"
        echo "EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF) DELETE FROM queue WHERE $of AND id IN ($first LIMIT 1000)"
        echo "EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF) DELETE FROM queue WHERE $of AND id < ($first ORDER BY id OFFSET 1000 LIMIT 1)"
    } | "${as[@]}" root/bin/postgres --single -D data postgres 2>/dev/null |
        sed -n 's/.*Limit .*loops=\([0-9]*\).*/\1/p' | tr '\n' ','
    root/bin/postgres --version
    rm -rf data root
}

seen=$(explain 18.6; explain 15.6)
echo "$seen"
[ "$(cut -d, -f 1-2 <<<"$seen" | sort -u)" = '5000,1' ]
