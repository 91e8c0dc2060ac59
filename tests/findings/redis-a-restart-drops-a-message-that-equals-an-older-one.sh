#!/usr/bin/env bash
# Redis 8.8.0 with appendonly: XADD ... IDMPAUTO deduplicates a message within a time window (100 s by default, 1 s
# here). The same content sent later is a new message: it is acknowledged, stored and readable. After a clean restart it
# is lost. The append-only file contains it, but replay takes almost no time, so Redis treats it as a duplicate of the
# first message. This persists until the file is rewritten. Client-supplied ids (IDMP) behave the same way.
#
# Observed: the number of messages in the stream before and after the restart
#   2, 1
set -euo pipefail

command -v micromamba >/dev/null || { echo "Please install micromamba: it gets Redis from conda-forge." >&2; exit 1; }
work=$(mktemp -d)
trap 'kill "${server:-}" 2>/dev/null && wait "$server" 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
micromamba create -q -y --root-prefix "$work/mamba" -p "$work/root" --override-channels -c conda-forge redis-server=8.8.0
bin=$work/root/bin
"$bin/redis-server" --version
redis() { "$bin/redis-cli" -e -s "$work/socket" "$@"; }
start() {
    "$bin/redis-server" --port 0 --unixsocket "$work/socket" --appendonly yes --stream-idmp-duration 1 >>log &
    server=$!
    for _ in $(seq 100); do redis PING >/dev/null 2>&1 && break || sleep 0.1; done
}
start
for _ in 1 2; do
    redis XADD payments IDMPAUTO shop '*' customer ada cents 500 >/dev/null
    sleep 3
done
seen=$(redis XLEN payments)
kill "$server"
wait "$server" || true
start
seen+=", $(redis XLEN payments)"
echo "$seen"
[ "$seen" = "2, 1" ]
