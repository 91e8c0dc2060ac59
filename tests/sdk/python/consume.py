"""The consumer of `./tests/compare --sdk`; see `tests/benchmarks/src/sdk.rs`."""

import asyncio
import os
import sys
import time

from psycopg_pool import AsyncConnectionPool

import synod
from synod.psycopg import async_enlist, register

MESSAGES_PER_WORKER = 30
PUBLISH = "SELECT synod.publish(%s, '', key => n::text) FROM generate_series(1, %s::int) AS n"

client = synod.AsyncClient()
pool = AsyncConnectionPool(os.environ["SYNOD_DATABASES__SALES__URL"], min_size=17, open=False)
register(pool, database="sales")


async def handle(message):
    conn = await async_enlist(pool)
    await conn.execute("UPDATE customers SET spent = spent + 5 WHERE id = %s", [int(message.key)])
    await asyncio.sleep(0.1)


async def query(sql, *values):
    async with pool.connection() as conn:
        return await (await conn.execute(sql, values)).fetchall()


async def main():
    for worker_count in (1, 16):
        client.consumer(f"workers-{worker_count}", database="sales", concurrency=worker_count)(handle)
    async with pool, client.workers():
        while line := await asyncio.to_thread(sys.stdin.readline):
            worker_count = int(line)
            count = worker_count * MESSAGES_PER_WORKER
            await query(PUBLISH, f"workers-{worker_count}", count)
            began_at = time.monotonic()
            while await query("SELECT FROM synod.synod_outbox LIMIT 1"):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            print([count, time.monotonic() - began_at], flush=True)


asyncio.run(main())
