#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12): a DELETE lists three quarters of a table's primary keys, with FORCE INDEX (PRIMARY), at
# READ COMMITTED. If the table has only key columns, the server scans it in spite of the hint, and times out on the row
# of an unrelated prepared XA transaction. With a condition on a further column, it reads only the listed rows.
#
# Observed: only key columns: ERROR 1205; with a further column: 300
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start
sql "CREATE DATABASE shop; USE shop;
    CREATE TABLE narrow (a INT, b INT, PRIMARY KEY (a, b)); INSERT INTO narrow SELECT seq, 1 FROM seq_1_to_400;
    CREATE TABLE wide (a INT, b INT, PRIMARY KEY (a)); INSERT INTO wide SELECT * FROM narrow;
    XA START 'other'; INSERT INTO narrow VALUES (1000, 1); INSERT INTO wide VALUES (1000, 1);
    XA END 'other'; XA PREPARE 'other'"
delete() {
    sql "USE shop; SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED; SET innodb_lock_wait_timeout = 1;
        DELETE $1 FROM $1 FORCE INDEX (PRIMARY) WHERE a IN ($(seq -s , 300)) $2; SELECT ROW_COUNT()" 2>&1 |
        grep -oE -m 1 '^(ERROR [0-9]+|[0-9]+$)' || true
}
seen="only key columns: $(delete narrow ''); with a further column: $(delete wide 'AND b = 1')"
echo "$seen"
[ "$seen" = "only key columns: ERROR 1205; with a further column: 300" ]
