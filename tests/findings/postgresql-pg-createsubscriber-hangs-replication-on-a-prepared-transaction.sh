#!/usr/bin/env bash
# PostgreSQL 18.6: pg_createsubscriber converts a standby into a logical subscriber while transactions are prepared and
# committed on the primary. It prints "prepared transactions will be replicated at COMMIT PREPARED" and reports success.
# However, the subscriber may already have one of them: as a standby it received the prepared transaction with its
# locks, and as a subscriber it receives the same rows again. It then blocks on its own locks, indefinitely and without
# an error, until an operator rolls the transaction back on the subscriber. Committing it instead, as on the primary,
# stops replication with a conflict, or duplicates rows in a table without a key.
#
# Observed: the row counts of both servers; the subscriber's wait event; its row count after ROLLBACK PREPARED
#   publisher 4, subscriber 2, Lock transactionid; subscriber 4
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets PostgreSQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'for data in publisher subscriber; do run pg_ctl -D $data -m immediate stop >/dev/null 2>&1 || true; done; rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge postgresql=18.6
as=()
if [ "$(id -u)" = 0 ]; then chown nobody "$work" && as=(setpriv --reuid=nobody --clear-groups); fi
run() { "${as[@]}" "$work/root/bin/$1" "${@:2}"; }
run postgres --version
sql() { run psql -h "$work" -p "$1" -U postgres -XAtq -c "$2"; }
run initdb -D publisher -U postgres --encoding=UTF8 --locale=C.UTF-8 --auth=trust -c port=5401 -c unix_socket_directories="$work" \
    -c listen_addresses= -c wal_level=logical -c max_prepared_transactions=5 >/dev/null
run pg_ctl -D publisher -l publisher.log start >/dev/null
sql 5401 'CREATE TABLE t (a INT PRIMARY KEY)'
run pg_basebackup -h "$work" -p 5401 -U postgres -D subscriber --write-recovery-conf --checkpoint=fast

prepare() { sql 5401 "BEGIN; INSERT INTO t VALUES ($1); PREPARE TRANSACTION '$1'"; }
await() { # await PORT QUERY: waits until the query returns a row
    for _ in $(seq 600); do [ -n "$(sql "$1" "$2")" ] && return || sleep 0.1; done
    false
}
await_waiting_for() { await 5401 "SELECT 1 FROM pg_locks JOIN pg_prepared_xacts ON transaction = transactionid WHERE NOT granted AND gid = '$1'"; }
prepare 1
run pg_createsubscriber -D subscriber -P "host=$work port=5401 user=postgres" -d postgres -s "$work" -p 5402 -U postgres >convert.log 2>&1 &
await_waiting_for 1
prepare 2
sql 5401 "COMMIT PREPARED '1'"
await_waiting_for 2
prepare 3
sql 5401 "COMMIT PREPARED '2'"
wait $!

run pg_ctl -D subscriber -l subscriber.log -o '-p 5402' start >/dev/null
sql 5401 "COMMIT PREPARED '3'"
sql 5401 'INSERT INTO t VALUES (4)'
rows() { sql "$1" 'SELECT count(*) FROM t'; }
worker="FROM pg_stat_activity WHERE backend_type = 'logical replication apply worker' AND wait_event_type = 'Lock'"
await 5402 "SELECT 1 $worker"
seen="publisher $(rows 5401), subscriber $(rows 5402), $(sql 5402 "SELECT wait_event_type || ' ' || wait_event $worker")"
sql 5402 "ROLLBACK PREPARED '3'"
await 5402 'SELECT 1 FROM t WHERE a = 4'
seen+="; subscriber $(rows 5402)"
echo "$seen"
[ "$seen" = "publisher 4, subscriber 2, Lock transactionid; subscriber 4" ]
