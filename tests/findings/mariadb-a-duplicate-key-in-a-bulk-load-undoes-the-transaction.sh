#!/usr/bin/env bash
# MariaDB 10.11.19 (Debian 12): with unique_checks and foreign_key_checks both off, an INSERT IGNORE of a duplicate key into a
# table that was empty when the transaction first wrote to it undoes all earlier writes of the transaction, also those in
# other tables. No error is reported, the savepoints can still be released, and XA PREPARE and XA COMMIT succeed. A transaction
# manager therefore commits the other branches, while this one has lost its work. With one of the checks on, nothing is lost.
#
# Observed: the rows of a table that the XA transaction wrote first, after its commit
#   unique_checks=1: 1 rows; unique_checks=0: 0 rows
set -euo pipefail

source "$(dirname "$0")/mariadb.bash"
start
seen=()
for check in 1 0; do
    sql "CREATE DATABASE shop$check; USE shop$check; CREATE TABLE orders (id INT PRIMARY KEY); CREATE TABLE loaded LIKE orders;
        XA START 'x'; INSERT INTO orders VALUES (1); SAVEPOINT work; SET unique_checks = $check, foreign_key_checks = 0;
        INSERT IGNORE INTO loaded VALUES (1); INSERT IGNORE INTO loaded VALUES (1); RELEASE SAVEPOINT work;
        XA END 'x'; XA PREPARE 'x'; XA COMMIT 'x'"
    seen+=("unique_checks=$check: $(sql "SELECT count(*) FROM shop$check.orders") rows")
done
echo "${seen[0]}; ${seen[1]}"
[ "${seen[0]}; ${seen[1]}" = "unique_checks=1: 1 rows; unique_checks=0: 0 rows" ]
