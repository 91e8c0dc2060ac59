"""pgqueuer in `./tests/compare --messages`; see `tests/benchmarks/src/messages/service.rs`."""

import asyncio
import os
import sys
import time

import asyncpg
import uvloop
from pgqueuer import AsyncpgDriver, Job, Queries, QueueManager

UPDATE = "UPDATE counters SET applied_count = applied_count + 1, number_sum = number_sum + $1 WHERE id = $2"
NUMBER_DIGITS = 10
# The default of 10 takes more statements to fetch and to complete the jobs.
BATCH_SIZE = 100

URL, TOPIC = os.environ["DATABASE_URL"], os.environ["TOPIC"]


async def publish(queries: Queries, count: int, key_count: int, body_bytes: int) -> None:
    # A job has no key, so that follows the number.
    payloads = [f"{number:0{NUMBER_DIGITS}}{number % key_count}".ljust(body_bytes).encode() for number in range(count)]
    start = time.time()
    await queries.enqueue([TOPIC] * count, payloads, [0] * count)
    print([start, time.time()], flush=True)


async def main() -> None:
    worker_count = int(os.environ["WORKERS"])
    pool = await asyncpg.create_pool(URL, min_size=worker_count, max_size=worker_count)
    publisher = Queries(AsyncpgDriver(await asyncpg.connect(URL)))
    await publisher.install()
    manager = QueueManager(Queries(AsyncpgDriver(await asyncpg.connect(URL))))

    @manager.entrypoint(TOPIC)
    async def handle(job: Job) -> None:
        await pool.execute(UPDATE, int(job.payload[:NUMBER_DIGITS]), int(job.payload[NUMBER_DIGITS:]))

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(manager.run(batch_size=BATCH_SIZE, max_concurrent_tasks=2 * BATCH_SIZE))
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            await publish(publisher, *map(int, line.split()[1:]))
        manager.shutdown.set()


uvloop.run(main())
