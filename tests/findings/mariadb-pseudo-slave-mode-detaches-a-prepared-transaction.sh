#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12) has no xa_detach_on_prepare: a prepared XA transaction stays on its connection, which cannot
# start another, and other connections get XAER_NOTA (1397) for it. But if the session variable pseudo_slave_mode, which
# mariadb-binlog sets for replaying a log, is on during XA PREPARE, the transaction is detached as in MySQL. Another
# connection can then commit it while the first one stays open and writes. Setting the variable needs no privilege.
#
# Observed, as a user with rights only on one database: the result of XA COMMIT from a second connection, the result of the
# next write on the first, and the committed rows
#   pseudo_slave_mode=0: 1397, 1399, 0 rows; pseudo_slave_mode=1: ok, ok, 2 rows
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start
sql "CREATE DATABASE shop; CREATE USER app@localhost; GRANT ALL ON shop.* TO app@localhost;
    DELETE FROM mysql.global_priv WHERE user = ''; FLUSH PRIVILEGES"
app=("$bin/bin/mariadb" --no-defaults --socket="$work/socket" --user=app --force --unbuffered -N shop)
result() { sed -nE 's/^ERROR ([0-9]+).*/\1/p' "$1" | grep . || echo ok; }
seen=()
for mode in 0 1; do
    sql "CREATE TABLE shop.t$mode (id INT PRIMARY KEY)"
    coproc first { "${app[@]}" 2>"$work/first"; }
    process=$first_PID
    ask() { echo "$1; SELECT 'done';" >&"${first[1]}" && read -r _ <&"${first[0]}"; }
    ask "XA START 'x$mode'; INSERT INTO t$mode VALUES (1); XA END 'x$mode'; SET pseudo_slave_mode = $mode; XA PREPARE 'x$mode'"
    "${app[@]}" -e "XA COMMIT 'x$mode'" 2>"$work/second" || true
    echo "INSERT INTO t$mode VALUES (2);" >&"${first[1]}"
    exec {first[1]}>&-
    wait "$process" || true
    seen+=("pseudo_slave_mode=$mode: $(result "$work/second"), $(result "$work/first"), $(sql "SELECT count(*) FROM shop.t$mode") rows")
done
echo "${seen[0]}; ${seen[1]}"
[ "${seen[0]}; ${seen[1]}" = "pseudo_slave_mode=0: 1397, 1399, 0 rows; pseudo_slave_mode=1: ok, ok, 2 rows" ]
