#!/usr/bin/env bash
# PostgreSQL 16.8 (17.10 is not affected): a table has never been analyzed, and has a three-column key whose first two
# columns are equal in all rows, such as the messages of one sender. In version 16, `... AND id IN (4975, 4990)` reads
# all 5000 rows and discards 4998: the planner estimates one row for the first two columns, and applies the list as a
# filter. With `id BETWEEN 4975 AND 4990` added, 14 rows are discarded. A new table that fills quickly is in this state
# until autovacuum runs, a minute later by default, and the query slows down with every row.
#
# Observed: rows removed by the filter in the two queries: 4998 and 14 in version 16; none in version 17
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets PostgreSQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
chmod 755 "$work"
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid=nobody --clear-groups); fi

explain() { # explain VERSION: prints how many rows each query discards in that version
    micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge "postgresql=$1" >&2
    mkdir data
    if [ "$(id -u)" = 0 ]; then chown nobody data; fi
    "${as[@]}" root/bin/initdb -D data -U postgres --encoding=UTF8 --locale=C.UTF-8 --auth=trust >/dev/null
    # In single-user mode, the server reads statements from stdin and runs no autovacuum.
    {
        echo "CREATE TABLE inbox (sender TEXT, topic TEXT, id BIGINT, PRIMARY KEY (sender, topic, id))"
        echo "INSERT INTO inbox SELECT 'north', 'orders', n FROM generate_series(1, 5000) n"
        query="EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF) SELECT * FROM inbox WHERE sender = 'north' AND topic = 'orders'"
        echo "$query AND id IN (4975, 4990)"
        echo "$query AND id IN (4975, 4990) AND id BETWEEN 4975 AND 4990"
    } | "${as[@]}" root/bin/postgres --single -D data postgres 2>/dev/null |
        sed -n 's/.*Rows Removed by Filter: \([0-9]*\).*/\1/p' | tr '\n' ','
    root/bin/postgres --version
    rm -rf data root
}

seen=$(explain 16.8; explain 17.10)
echo "$seen"
[ "$seen" = $'4998,14,postgres (PostgreSQL) 16.8\npostgres (PostgreSQL) 17.10' ]
