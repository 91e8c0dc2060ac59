#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12): a DELETE lists three quarters of a table's primary keys, with FORCE INDEX (PRIMARY), at
# READ COMMITTED. If the table has only key columns, the server scans it in spite of the hint, and times out on the row
# of an unrelated prepared XA transaction. With a condition on a further column, it reads only the listed rows.
#
# Observed: only key columns: ERROR 1205; with a further column: 300
set -euo pipefail

work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
# Unpacks the Debian 12 packages without installing them.
cd "$work"
version=1:10.11.19-0+deb12u1
apt-get download -q {mariadb-server-core,mariadb-client-core,libmariadb3}=$version >/dev/null 2>&1
for package in *.deb; do dpkg-deb -x "$package" root; done
bin=$work/root/usr
"$bin/sbin/mariadbd" --no-defaults --version
as=()
if [ "$(id -u)" = 0 ]; then chown -R nobody "$work" && as=(setpriv --reuid=nobody --clear-groups); fi
"${as[@]}" "$bin/bin/mariadb-install-db" --no-defaults --basedir="$bin" --datadir="$work/data" --skip-test-db \
    --auth-root-authentication-method=normal >/dev/null 2>&1
sql() { "$bin/bin/mariadb" --no-defaults --socket="$work/socket" --user=root --force -N -e "$1"; }
start() {
    "${as[@]}" "$bin/sbin/mariadbd" --no-defaults --lc-messages-dir="$bin/share/mysql" --datadir="$work/data" \
        --socket="$work/socket" --skip-networking >>"$work/log" 2>&1 &
    server=$!
    for _ in $(seq 100); do sql 'SELECT 1' >/dev/null 2>&1 && break || sleep 0.2; done
}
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
