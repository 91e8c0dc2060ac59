"""The consumer of `./tests/compare --messages`; see `tests/benchmarks/src/messages/service.rs`."""

import asyncio
import os
import sys

from psycopg_pool import AsyncConnectionPool

import synod
from synod.psycopg import async_enlist, register

UPDATE = "UPDATE counters SET applied_count = applied_count + 1, number_sum = number_sum + %s WHERE id = %s"
NUMBER_DIGITS = 10

TOPIC, WORKER_COUNT = os.environ["TOPIC"], int(os.environ["WORKERS"])

client = synod.AsyncClient()
# One connection for each worker, and the one that handlers leave free.
pool = AsyncConnectionPool(os.environ["DATABASE_URL"], min_size=WORKER_COUNT + 1, open=False)
register(pool)


async def apply(messages: list[synod.Message]) -> None:
    conn = await async_enlist(pool)
    for message in messages:
        await conn.execute(UPDATE, [int(message.body[:NUMBER_DIGITS]), int(message.key)])


async def apply_one(message: synod.Message) -> None:
    await apply([message])


async def main() -> None:
    if os.environ["HANDLER"] == "batch":
        client.batch_consumer(TOPIC, concurrency=WORKER_COUNT)(apply)
    else:
        client.consumer(TOPIC, concurrency=WORKER_COUNT)(apply_one)
    async with pool, client.workers():
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


asyncio.run(main())
