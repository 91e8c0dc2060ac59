#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12): a user without the PROCESS privilege sees its own connections in the process list. While
# one of them runs a trigger that another account defined, the list attributes it to that account, and its owner no longer
# sees it. The connection is alive, and IS_USED_LOCK still reports it. A client that probes the process list to tell a slow
# statement from a lost connection therefore gives up on a healthy statement.
#
# Observed: whether the owner sees the connection, the user that root sees, and whether its named lock is held
#   statement: 1 shop 1; trigger: 0 root 1
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start
sql "CREATE DATABASE shop; USE shop; CREATE TABLE t (id INT PRIMARY KEY); CREATE USER shop@localhost;
    GRANT SELECT, INSERT ON shop.* TO shop@localhost; CREATE TRIGGER slow BEFORE INSERT ON t FOR EACH ROW DO SLEEP(5)"
shop() { "$bin/bin/mariadb" --no-defaults --socket="$work/socket" --user=shop -N -e "$1" shop; }
observe() {
    shop "DO GET_LOCK('busy', 10); $1" &
    local client=$! holder="FROM information_schema.processlist WHERE id = IS_USED_LOCK('busy')"
    for _ in $(seq 100); do [ "$(sql "SELECT count(*) $holder AND state = 'User sleep'")" = 1 ] && break || sleep 0.1; done
    echo "$(shop "SELECT count(*) $holder") $(sql "SELECT user $holder") $(shop "SELECT IS_USED_LOCK('busy') IS NOT NULL")"
    wait "$client"
}
seen="statement: $(observe 'DO SLEEP(5)'); trigger: $(observe 'INSERT INTO t VALUES (1)')"
echo "$seen"
[ "$seen" = "statement: 1 shop 1; trigger: 0 root 1" ]
