#!/usr/bin/env bash
# MySQL 8.4.2 and 9.6.0: information_schema.processlist stores each connection's statement as utf8mb3, with the parameters
# of a prepared statement filled in. While one connection inserts a binary value, such as a UUID, 8.4 returns the list with
# warning 1366. In 9.6 every query on the table fails with error 3854, even one that reads neither that row nor that
# column. SHOW PROCESSLIST works in both. A monitor that looks for stuck connections therefore fails intermittently after an
# upgrade, depending on what the application is doing.
#
# Observed: the result of counting rows by id, and the number of rows in SHOW PROCESSLIST
#   8.4.2: 1, 2; 9.6.0: ERROR 3854, 2
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets MySQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
as=()
if [ "$(id -u)" = 0 ]; then chown nobody "$work" && as=(setpriv --reuid=nobody --clear-groups); fi
sql() { "$bin/mysql" --no-defaults --default-character-set=utf8mb4 --socket="$work/socket" --user="$1" -N -e "$2" 2>&1; }

seen=
for version in 8.4.2 9.6.0; do
    micromamba create -q -y --root-prefix "$work/mamba" -p "$work/$version" --override-channels -c conda-forge \
        "mysql-server=$version" "mysql-client=$version"
    bin=$work/$version/bin
    "$bin/mysqld" --no-defaults --version
    "${as[@]}" "$bin/mysqld" --no-defaults --initialize-insecure --datadir="$work/data-$version" 2>log
    "${as[@]}" "$bin/mysqld" --no-defaults --datadir="$work/data-$version" --socket="$work/socket" --skip-networking --mysqlx=0 2>>log &
    server=$!
    for _ in $(seq 300); do sql root 'SELECT 1' >/dev/null && break || sleep 0.2; done
    sql root 'CREATE DATABASE shop; CREATE TABLE shop.t (id BINARY(16)); CREATE USER shop; GRANT ALL ON shop.* TO shop'

    sql shop "SET @id = UUID_TO_BIN('a2b43530-4270-4c1e-9f55-0123456789ab');
        PREPARE s FROM 'INSERT INTO shop.t SELECT ? FROM dual WHERE SLEEP(6) = 0'; EXECUTE s USING @id" &
    writer=$!
    sleep 2
    by_id=$(sql shop 'SELECT count(*) FROM information_schema.processlist WHERE id = CONNECTION_ID()' | cut -d ' ' -f 1,2 || true)
    seen+="${seen:+; }$version: $by_id, $(sql shop 'SHOW PROCESSLIST' | wc -l)"
    wait "$writer"
    kill "$server"
    wait "$server" || true
done
echo "$seen"
[ "$seen" = "8.4.2: 1, 2; 9.6.0: ERROR 3854, 2" ]
