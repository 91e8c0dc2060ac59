#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12) with default settings (innodb_flush_log_at_trx_commit = 1): XA ROLLBACK of a prepared
# transaction returns OK, and then the server process is killed while the machine keeps running. After the restart, XA
# RECOVER lists the transaction again and its row is locked. An acknowledged XA COMMIT survives the same crash. A
# coordinator therefore cannot forget a transaction once every database has acknowledged its rollback: it may receive
# another inquiry.
#
# Observed: prepared transactions after the rollback and after the restart, the result of locking the row from another
# session, and the rows of the committed transaction
#   0 prepared; after the kill: 1 prepared, 1205, 1 rows
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start
sql "CREATE DATABASE shop; USE shop; CREATE TABLE t (id INT PRIMARY KEY, n INT NOT NULL); INSERT INTO t VALUES (1, 5);
    XA START 'committed'; INSERT INTO t VALUES (2, 5); XA END 'committed'; XA PREPARE 'committed'; XA COMMIT 'committed';
    XA START 'x'; UPDATE t SET n = 4 WHERE id = 1; XA END 'x'; XA PREPARE 'x'; XA ROLLBACK 'x'"
prepared() { sql 'XA RECOVER' | wc -l; }
seen="$(prepared) prepared"
kill -KILL "$server"
wait "$server" 2>/dev/null || true
start
lock() { sql 'SELECT n FROM shop.t WHERE id = 1 FOR UPDATE NOWAIT' 2>&1 | sed -nE 's/^ERROR ([0-9]+).*/\1/p;t;s/^[0-9]+$/yes/p'; }
seen+="; after the kill: $(prepared) prepared, $(lock), $(sql 'SELECT count(*) FROM shop.t WHERE id = 2') rows"
echo "$seen"
[ "$seen" = "0 prepared; after the kill: 1 prepared, 1205, 1 rows" ]
