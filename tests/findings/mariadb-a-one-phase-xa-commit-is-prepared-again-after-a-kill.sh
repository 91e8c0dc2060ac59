#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12), with a synced binary log: XA COMMIT ... ONE PHASE reports success, and the server is killed
# right afterwards. After the restart, the transaction's row is missing, and XA RECOVER lists it as prepared, although the
# client never sent XA PREPARE. It stays so until a client finishes it. A transaction manager that rolls back unknown
# prepared transactions would lose an acknowledged commit. A periodic flush can hide this, so there are several attempts.
#
# Observed: after the restart, the rows and the prepared transactions; then the rows after an XA COMMIT
#   0 rows, 1 prepared; 1 rows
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
sql() { "$bin/bin/mariadb" --no-defaults --socket="$work/socket" --user=root -N -e "$1"; }
start() {
    "${as[@]}" "$bin/sbin/mariadbd" --no-defaults --lc-messages-dir="$bin/share/mysql" --datadir="$work/data" \
        --socket="$work/socket" --skip-networking --log-bin=binlog --sync-binlog=1 >>"$work/log" 2>&1 &
    server=$!
    for _ in $(seq 100); do sql 'SELECT 1' >/dev/null 2>&1 && break || sleep 0.2; done
}
start
sql "CREATE DATABASE shop; CREATE TABLE shop.orders (id INT PRIMARY KEY)"
for id in 1 2 3 4 5; do
    sql "XA START 'x'; INSERT INTO shop.orders VALUES ($id); XA END 'x'; XA COMMIT 'x' ONE PHASE"
    kill -KILL "$server"
    wait "$server" 2>/dev/null || true
    start
    count="SELECT count(*) FROM shop.orders WHERE id = $id"
    seen="$(sql "$count") rows, $(sql 'XA RECOVER' | wc -l) prepared"
    [ "$seen" = "1 rows, 0 prepared" ] || break
done
seen+="; $(sql "XA COMMIT 'x'; $count") rows"
echo "$seen"
[ "$seen" = "0 rows, 1 prepared; 1 rows" ]
