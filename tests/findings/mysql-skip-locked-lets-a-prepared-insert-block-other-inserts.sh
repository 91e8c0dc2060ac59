#!/usr/bin/env bash
# MySQL 8.4.2: a prepared XA transaction that has only inserted rows normally blocks no insert of another key. That changes
# once another session has passed over those rows with FOR SHARE SKIP LOCKED, even at READ COMMITTED, and has ended. The read
# makes the inserter's implicit locks explicit. If the inserter runs at REPEATABLE READ, the next page split copies such a
# record lock to the gap before the record, and inserts into that gap wait until the XA transaction ends.
#
# Observed: the result of filling the gaps between the prepared rows, without the read and with it
#   ok; 1205
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets MySQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge mysql-server=8.4.2 mysql-client=8.4.2
mysqld=("$work/root/bin/mysqld" --no-defaults --user="$(id -un)" --datadir="$work/data")
"${mysqld[@]}" --version
"${mysqld[@]}" --initialize-insecure 2>log
"${mysqld[@]}" --socket="$work/socket" --skip-networking --mysqlx=0 2>>log &
server=$!
sql() { "$work/root/bin/mysql" --no-defaults --socket="$work/socket" --user=root -N -e "$1"; }
for _ in $(seq 300); do sql 'SELECT 1' >/dev/null 2>&1 && break || sleep 0.2; done

# fill_gaps DATABASE READ: prints ok, or the number of the first error.
fill_gaps() {
    local inserts='' offset id output
    sql "CREATE DATABASE $1; USE $1; CREATE TABLE t (id INT PRIMARY KEY, padding CHAR(250) DEFAULT '');
        XA START '$1'; INSERT INTO t (id) VALUES $(seq -s, -f '(%g)' 10 10 5000); XA END '$1'; XA PREPARE '$1'"
    sql "USE $1; SET transaction_isolation = 'READ-COMMITTED'; $2" >/dev/null
    for offset in 1 2; do
        for id in $(seq "$offset" 10 5000); do inserts+="INSERT INTO t (id) VALUES ($id);"; done
    done
    if output=$(sql "USE $1; SET innodb_lock_wait_timeout = 1; $inserts" 2>&1); then
        echo ok
    else
        awk '/^ERROR/ { print $2 }' <<<"$output"
    fi
}

seen="$(fill_gaps unread 'SELECT 1'); $(fill_gaps skipped 'SELECT id FROM t FOR SHARE SKIP LOCKED')"
echo "$seen"
[ "$seen" = "ok; 1205" ]
