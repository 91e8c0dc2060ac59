"""The load generator of `./tests/compare --sdk`; see `tests/benchmarks/src/sdk.rs`."""

import asyncio
import itertools
import os
import sys
import time

from psycopg_pool import AsyncConnectionPool

import synod
from synod.psycopg import async_enlist, register

WORK = {
    "sales": (
        "INSERT INTO orders (customer, item) VALUES (%(id)s, %(id)s)",
        "UPDATE customers SET spent = spent + 5 WHERE id = %(id)s",
    ),
    "warehouse": (
        "INSERT INTO movements (customer, item) VALUES (%(id)s, %(id)s)",
        "UPDATE stock SET quantity = quantity - 1 WHERE item = %(id)s",
    ),
}
client, names, pools = synod.AsyncClient(), itertools.count(), {}


async def bare(customer):
    name = f"python-{next(names)}"
    async with pools["sales"].connection() as sales, pools["warehouse"].connection() as warehouse:
        for conn, statements in zip((sales, warehouse), WORK.values(), strict=True):
            await conn.execute("BEGIN")
            for sql in statements:
                await conn.execute(sql, {"id": customer})
        for phase in (f"PREPARE TRANSACTION '{name}'", f"COMMIT PREPARED '{name}'"):
            await asyncio.gather(sales.execute(phase, prepare=False), warehouse.execute(phase, prepare=False))


@client.transactional
async def through_synod(customer):
    for database, statements in WORK.items():
        conn = await async_enlist(pools[database])
        for sql in statements:
            await conn.execute(sql, {"id": customer})


async def shop(buy, customer, ends_at):
    count = 0
    while time.monotonic() < ends_at:
        await buy(customer)
        count += 1
    return count


async def main():
    for name in WORK:
        url = os.environ[f"SYNOD_DATABASES__{name.upper()}__URL"]
        # One connection for each of the 16 customers, and the one that branches leave free.
        pools[name] = AsyncConnectionPool(url, min_size=17, kwargs={"autocommit": True}, open=False)
        register(pools[name], database=name)
        await pools[name].open(wait=True)
    while variant := await asyncio.to_thread(sys.stdin.readline):
        began_at, buy = time.monotonic(), bare if variant == "bare\n" else through_synod
        counts = await asyncio.gather(*(shop(buy, customer, began_at + 1) for customer in range(16)))
        print([sum(counts), time.monotonic() - began_at], flush=True)


asyncio.run(main())
