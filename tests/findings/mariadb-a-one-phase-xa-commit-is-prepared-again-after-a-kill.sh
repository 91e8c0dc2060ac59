#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12), with a synced binary log: XA COMMIT ... ONE PHASE reports success, and the server is killed
# right afterwards. After the restart, the transaction's row is missing, and XA RECOVER lists it as prepared, although the
# client never sent XA PREPARE. It stays so until a client finishes it. A transaction manager that rolls back unknown
# prepared transactions would lose an acknowledged commit. A periodic flush can hide this, so there are several attempts.
#
# Observed: after the restart, the rows and the prepared transactions; then the rows after an XA COMMIT
#   0 rows, 1 prepared; 1 rows
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start --log-bin=binlog --sync-binlog=1
sql "CREATE DATABASE shop; CREATE TABLE shop.orders (id INT PRIMARY KEY)"
for id in 1 2 3 4 5; do
    sql "XA START 'x'; INSERT INTO shop.orders VALUES ($id); XA END 'x'; XA COMMIT 'x' ONE PHASE"
    kill -KILL "$server"
    wait "$server" 2>/dev/null || true
    start --log-bin=binlog --sync-binlog=1
    count="SELECT count(*) FROM shop.orders WHERE id = $id"
    seen="$(sql "$count") rows, $(sql 'XA RECOVER' | wc -l) prepared"
    [ "$seen" = "1 rows, 0 prepared" ] || break
done
seen+="; $(sql "XA COMMIT 'x'; $count") rows"
echo "$seen"
[ "$seen" = "0 rows, 1 prepared; 1 rows" ]
