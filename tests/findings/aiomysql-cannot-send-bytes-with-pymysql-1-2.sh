#!/usr/bin/env bash
# aiomysql 0.3.2 with PyMySQL 1.2.4, which satisfies its requirement: a statement with a `bytes` parameter raises TypeError
# before it is sent, so nothing can be written to a binary column. Other parameters work. aiomysql escapes bytes with a function
# of PyMySQL, whose name is now bound to a string.
#
# Observed:
#   'order 17'
#   TypeError: 'str' object is not callable
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work"
"$work/bin/pip" install --quiet aiomysql==0.3.2 PyMySQL==1.2.4
seen=$("$work/bin/python" - <<'PYTHON'
import asyncio
import aiomysql

async def main():
    # Parameters are escaped in the client, so no server is needed.
    connection = aiomysql.Connection()
    connection.server_status = 0
    for value in ("order 17", b"order 17"):
        try:
            print(connection.escape(value))
        except TypeError as error:
            print(f"TypeError: {error}")

asyncio.run(main())
PYTHON
)
echo "$seen"
[ "$seen" = "'order 17'
TypeError: 'str' object is not callable" ]
