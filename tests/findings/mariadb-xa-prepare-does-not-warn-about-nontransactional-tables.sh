#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12): an XA transaction that has modified a MyISAM, MEMORY or CSV table is prepared without a
# warning, and the row remains after XA ROLLBACK. XA PREPARE warns (1030) only for an Aria table with TRANSACTIONAL = 1,
# the default, and not with TRANSACTIONAL = 0. A coordinator therefore cannot learn from the prepare that part of a
# branch cannot be rolled back; it must check the tables' storage engines beforehand. (Warning 1196 is raised by the
# rollback, which is too late.)
#
# Observed, as ENGINE: warning codes of XA PREPARE / rows left after XA ROLLBACK
#   InnoDB: - / 0, MyISAM: - / 1, MEMORY: - / 1, CSV: - / 1, Aria: 1030 / 1, Aria TRANSACTIONAL=0: - / 1
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start

seen=
for engine in InnoDB MyISAM MEMORY CSV Aria 'Aria TRANSACTIONAL=0'; do
    warned=$(sql "CREATE DATABASE shop; USE shop; CREATE TABLE t (a INT NOT NULL) ENGINE=$engine;
        XA START 'x'; INSERT INTO t VALUES (1); XA END 'x'; XA PREPARE 'x'; SHOW WARNINGS; XA ROLLBACK 'x';" | cut -f 2)
    left=$(sql 'SELECT count(*) FROM shop.t; DROP DATABASE shop')
    seen+="$engine: ${warned:--} / $left, "
done
echo "${seen%, }"
[ "${seen%, }" = "InnoDB: - / 0, MyISAM: - / 1, MEMORY: - / 1, CSV: - / 1, Aria: 1030 / 1, Aria TRANSACTIONAL=0: - / 1" ]
