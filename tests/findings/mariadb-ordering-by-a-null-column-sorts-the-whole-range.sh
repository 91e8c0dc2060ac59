#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12): a queue table has an index on (due, id), and its head is read with `WHERE due IS NULL
# ORDER BY due, id LIMIT 10`. The order is exactly that of the index, yet the server reads all matching rows and sorts
# them. With `ORDER BY id`, or with `due = 1` instead of `IS NULL`, it reads only ten.
#
# Observed: index entries read after the first, out of 5000
#   IS NULL by due, id: 5000; IS NULL by id: 9; = 1 by due, id: 9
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
sql "CREATE DATABASE shop; USE shop; CREATE TABLE t (id INT PRIMARY KEY, due INT, body INT, INDEX queue (due, id));
    INSERT INTO t SELECT seq, nullif(seq % 2, 0), 0 FROM seq_1_to_10000"
reads() {
    sql "FLUSH STATUS; SELECT * FROM shop.t FORCE INDEX (queue) WHERE due $1 ORDER BY $2 LIMIT 10;
        SHOW SESSION STATUS LIKE 'Handler_read_next'" | tail -1 | cut -f2
}
seen="IS NULL by due, id: $(reads 'IS NULL' 'due, id'); IS NULL by id: $(reads 'IS NULL' id); = 1 by due, id: $(reads '= 1' 'due, id')"
echo "$seen"
[ "$seen" = "IS NULL by due, id: 5000; IS NULL by id: 9; = 1 by due, id: 9" ]
