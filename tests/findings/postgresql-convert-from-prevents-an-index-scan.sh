#!/usr/bin/env bash
# PostgreSQL 18.6 and 15.6: `WHERE name = convert_from($bytes, 'UTF8')` scans the whole table although `name` is its
# primary key. The function's second parameter has the type `name`, whose collation has been "C" since version 12. The
# result inherits that collation, so the comparison uses "C", while the index is ordered by the database's default
# collation. Equality would be the same under both. With `COLLATE "default"` after the call, the index is used. There is
# no warning: a query that is written this way, to pass text safely without parameters, slows down as its table grows.
#
# Observed in each version: Seq Scan, then Index Only Scan
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets PostgreSQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
chmod 755 "$work"
as=()
if [ "$(id -u)" = 0 ]; then as=(setpriv --reuid=nobody --clear-groups); fi

explain() { # explain VERSION: prints the plans of both queries in that version
    micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge "postgresql=$1" >&2
    mkdir data
    if [ "$(id -u)" = 0 ]; then chown nobody data; fi
    "${as[@]}" root/bin/initdb -D data -U postgres --encoding=UTF8 --locale=C.UTF-8 --auth=trust >/dev/null
    # In single-user mode, the server reads statements from stdin.
    {
        echo "CREATE TABLE shops (name TEXT PRIMARY KEY)"
        echo "INSERT INTO shops SELECT 'shop ' || n FROM generate_series(1, 20000) n"
        echo "VACUUM ANALYZE shops"
        echo "EXPLAIN (COSTS OFF) SELECT name FROM shops WHERE name = convert_from('\x73686f702037', 'UTF8')"
        echo "EXPLAIN (COSTS OFF) SELECT name FROM shops WHERE name = convert_from('\x73686f702037', 'UTF8') COLLATE \"default\""
    } | "${as[@]}" root/bin/postgres --single -D data postgres 2>/dev/null | grep -o '[A-Z][a-z]* [A-Za-z ]*Scan\|Seq Scan' | tr '\n' ','
    root/bin/postgres --version
    rm -rf data root
}

seen=$(explain 18.6; explain 15.6)
echo "$seen"
[ "$(cut -d, -f 1-2 <<<"$seen" | sort -u)" = 'Seq Scan,Index Only Scan' ]
