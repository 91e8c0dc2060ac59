#!/usr/bin/env bash
# MySQL 9.6.0: mysqldump --single-transaction runs while an XA transaction is prepared, and the transaction commits
# afterwards. Restoring that dump and replaying the binary log from the dump's position, as the manual describes, loses
# the transaction: its rows are not in the dump, and the binary log has them before that position, with the XA PREPARE.
# The subsequent XA COMMIT fails with 1397, "unknown XID". Replicas created from such a dump stop at that point.
#
# Observed: the rows before; the error during the restore, and the rows after it
#   payment 1, payment 2; 1397, payment 2
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets MySQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge mysql-server=9.6.0 mysql-client=9.6.0
as=()
if [ "$(id -u)" = 0 ]; then chown nobody "$work" && as=(setpriv --reuid=nobody --clear-groups); fi
bin=$work/root/bin
"$bin/mysqld" --no-defaults --version
"${as[@]}" "$bin/mysqld" --no-defaults --initialize-insecure --datadir="$work/new" 2>log
cp -a new old
login=(--no-defaults --socket="$work/socket" --user=root)
sql() { "$bin/mysql" "${login[@]}" -N -e "$1"; }
start() { # start DIRECTORY
    "${as[@]}" "$bin/mysqld" --no-defaults --datadir="$work/$1" --socket="$work/socket" --skip-networking --mysqlx=0 2>>log &
    server=$!
    for _ in $(seq 100); do sql 'SELECT 1' >/dev/null 2>&1 && break || sleep 0.2; done
}
rows() { sql 'SELECT name FROM shop.t ORDER BY name' | paste -sd, | sed 's/,/, /g'; }

start old
sql "CREATE DATABASE shop; CREATE TABLE shop.t (name VARCHAR(20) PRIMARY KEY);
    XA START 'x'; INSERT INTO shop.t VALUES ('payment 1'); XA END 'x'; XA PREPARE 'x'"
"$bin/mysqldump" "${login[@]}" --single-transaction --source-data=2 --all-databases --triggers --routines --events >dump.sql
sql "XA COMMIT 'x'; INSERT INTO shop.t VALUES ('payment 2')"
seen=$(rows)
kill "$server"
wait "$server" || true

start new
"$bin/mysql" "${login[@]}" <dump.sql
read -r file position < <(sed -nE "s/.*SOURCE_LOG_FILE='(.*)', SOURCE_LOG_POS=([0-9]+).*/\1 \2/p" dump.sql)
"$bin/mysqlbinlog" --no-defaults --start-position="$position" "old/$file" >since.sql
# With --force the client continues after the error.
"$bin/mysql" "${login[@]}" --force <since.sql 2>errors || true
seen+="; $(sed -nE 's/^ERROR ([0-9]+).*/\1/p' errors), $(rows)"
echo "$seen"
[ "$seen" = "payment 1, payment 2; 1397, payment 2" ]
