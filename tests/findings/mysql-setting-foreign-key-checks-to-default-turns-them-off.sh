#!/usr/bin/env bash
# MySQL 9.6.0: SET SESSION foreign_key_checks = DEFAULT turns the checks off, although the global value is ON and the
# manual says that DEFAULT assigns the global value to a session variable. The same happens to unique_checks. There is
# no warning, and a row without a parent is then accepted.
#
# Observed: the global values; the session's values after the assignment; the number of rows without a parent
#   1 1; 0 0; 1
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets MySQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge mysql-server=9.6.0 mysql-client=9.6.0
mysqld=("$work/root/bin/mysqld" --no-defaults --user="$(id -un)" --datadir="$work/data")
"${mysqld[@]}" --version
"${mysqld[@]}" --initialize-insecure 2>log
"${mysqld[@]}" --socket="$work/socket" --skip-networking --mysqlx=0 2>>log &
server=$!
sql() { "$work/root/bin/mysql" --no-defaults --socket="$work/socket" --user=root -N -e "$1"; }
for _ in $(seq 300); do sql 'SELECT 1' >/dev/null 2>&1 && break || sleep 0.2; done

seen=$(sql "CREATE DATABASE shop; USE shop; CREATE TABLE parent (id INT PRIMARY KEY);
    CREATE TABLE child (id INT PRIMARY KEY, FOREIGN KEY (id) REFERENCES parent (id));
    SELECT @@GLOBAL.foreign_key_checks, @@GLOBAL.unique_checks;
    SET SESSION foreign_key_checks = DEFAULT, unique_checks = DEFAULT;
    SELECT @@SESSION.foreign_key_checks, @@SESSION.unique_checks;
    INSERT INTO child VALUES (1); SELECT count(*) FROM child" | tr '\t' ' ' | paste -sd';' | sed 's/;/; /g')
echo "$seen"
[ "$seen" = "1 1; 0 0; 1" ]
