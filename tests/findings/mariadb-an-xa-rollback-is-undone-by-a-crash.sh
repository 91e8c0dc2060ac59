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
