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
share=(--no-defaults --lc-messages-dir="$bin/share/mysql")
"${as[@]}" "$bin/bin/mariadb-install-db" --no-defaults --basedir="$bin" --datadir="$work/data" --skip-test-db \
    --auth-root-authentication-method=normal >/dev/null 2>&1
"${as[@]}" "$bin/sbin/mariadbd" "${share[@]}" --datadir="$work/data" --socket="$work/socket" --skip-networking >"$work/log" 2>&1 &
server=$!
sql() { "$bin/bin/mariadb" --no-defaults --socket="$work/socket" --user=root --force -N -e "$1"; }
for _ in $(seq 100); do sql 'SELECT 1' >/dev/null 2>&1 && break || sleep 0.2; done

seen=
for engine in InnoDB MyISAM MEMORY CSV Aria 'Aria TRANSACTIONAL=0'; do
    warned=$(sql "CREATE DATABASE shop; USE shop; CREATE TABLE t (a INT NOT NULL) ENGINE=$engine;
        XA START 'x'; INSERT INTO t VALUES (1); XA END 'x'; XA PREPARE 'x'; SHOW WARNINGS; XA ROLLBACK 'x';" | cut -f 2)
    left=$(sql 'SELECT count(*) FROM shop.t; DROP DATABASE shop')
    seen+="$engine: ${warned:--} / $left, "
done
echo "${seen%, }"
[ "${seen%, }" = "InnoDB: - / 0, MyISAM: - / 1, MEMORY: - / 1, CSV: - / 1, Aria: 1030 / 1, Aria TRANSACTIONAL=0: - / 1" ]
