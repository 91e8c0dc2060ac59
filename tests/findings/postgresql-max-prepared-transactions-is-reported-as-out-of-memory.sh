#!/usr/bin/env bash
# PostgreSQL 18.6: when all max_prepared_transactions slots are in use, PREPARE TRANSACTION fails with 53200, the code
# for "out of memory". A client that treats this error class as a server failure abandons a transaction that would
# succeed as soon as another one finishes.
#
# Observed: the error of the second transaction, with one slot
#   ERROR:  53200: maximum number of prepared transactions reached
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets PostgreSQL from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
chmod 755 "$work"
micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge postgresql=18.6
bin=$work/root/bin
"$bin/postgres" --version
mkdir data
as=()
if [ "$(id -u)" = 0 ]; then chown nobody data && as=(setpriv --reuid=nobody --clear-groups); fi
"${as[@]}" "$bin/initdb" -D data -U postgres --encoding=UTF8 --locale=C.UTF-8 --auth=trust >/dev/null
seen=$(printf '%s\n' 'CREATE TABLE t (a INT)' BEGIN 'INSERT INTO t VALUES (1)' "PREPARE TRANSACTION 'x'" BEGIN 'INSERT INTO t VALUES (2)' \
    "PREPARE TRANSACTION 'y'" |
    "${as[@]}" "$bin/postgres" --single -D data -c max_prepared_transactions=1 -c log_error_verbosity=verbose postgres 2>&1 >/dev/null |
    sed -n 's/.*\(ERROR: .*\)/\1/p')
echo "$seen"
[ "$seen" = 'ERROR:  53200: maximum number of prepared transactions reached' ]
