#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12): a queue table has an index on (due, id), and its head is read with `WHERE due IS NULL
# ORDER BY due, id LIMIT 10`. The order is exactly that of the index, yet the server reads all matching rows and sorts
# them. With `ORDER BY id`, or with `due = 1` instead of `IS NULL`, it reads only ten.
#
# Observed: index entries read after the first, out of 5000
#   IS NULL by due, id: 5000; IS NULL by id: 9; = 1 by due, id: 9
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start
sql "CREATE DATABASE shop; USE shop; CREATE TABLE t (id INT PRIMARY KEY, due INT, body INT, INDEX queue (due, id));
    INSERT INTO t SELECT seq, nullif(seq % 2, 0), 0 FROM seq_1_to_10000"
reads() {
    sql "FLUSH STATUS; SELECT * FROM shop.t FORCE INDEX (queue) WHERE due $1 ORDER BY $2 LIMIT 10;
        SHOW SESSION STATUS LIKE 'Handler_read_next'" | tail -1 | cut -f2
}
seen="IS NULL by due, id: $(reads 'IS NULL' 'due, id'); IS NULL by id: $(reads 'IS NULL' id); = 1 by due, id: $(reads '= 1' 'due, id')"
echo "$seen"
[ "$seen" = "IS NULL by due, id: 5000; IS NULL by id: 9; = 1 by due, id: 9" ]
