"""A worker that was started in a scope serves other requests, but a queue lets none of the scope's own work escape."""

import asyncio
import contextlib
import queue
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import psycopg
import pytest
from support import DEBIT, OPEN_ACCOUNT, Abort

import synod
from synod.psycopg import async_enlist, enlist


async def work_on(jobs, run):
    while True:
        job = await jobs.get()
        try:
            await run(job)
        finally:
            jobs.task_done()


@pytest.mark.parametrize("queue_class", [asyncio.Queue, asyncio.PriorityQueue])
@pytest.mark.parametrize("aborts", [False, True])
def test_task_serves_other_requests_during_and_after_its_scope(run_async, balances, queue_class, aborts):
    async def main(client, pool):
        jobs, has_worker = queue_class(), asyncio.Event()

        async def run(sql):
            async with pool.connection() as conn:
                await conn.execute(sql)

        async def request():
            await has_worker.wait()
            await jobs.put(OPEN_ACCOUNT)
            await asyncio.wait_for(jobs.join(), 10)

        other_request = asyncio.create_task(request())
        with contextlib.suppress(Abort):
            async with client.transaction():
                worker = asyncio.create_task(work_on(jobs, run))
                has_worker.set()
                await other_request
                await (await async_enlist(pool)).execute(DEBIT)
                if aborts:
                    raise Abort
        await request()
        worker.cancel()

    run_async(main)
    assert balances() == [100 if aborts else 90, 5, 5]


def test_executors_task_serves_other_requests(client, pool, balances):
    jobs = queue.Queue()

    def work():
        for sql in iter(jobs.get, None):
            with pool.connection() as conn:
                conn.execute(sql)

    with ThreadPoolExecutor() as executor, client.transaction():
        worker = executor.submit(work)
        with synod.outside():
            jobs.put(OPEN_ACCOUNT)
            jobs.put(None)
        worker.result()
        enlist(pool).execute(DEBIT)
    assert balances() == [90, 5]


def test_worker_leaves_the_local_transaction_that_started_it(run_async):
    async def main(client, pool):
        jobs = asyncio.Queue()
        async with pool.connection() as conn, conn.transaction():
            worker = asyncio.create_task(work_on(jobs, client.transactional(asyncio.sleep)))
            with synod.outside():
                jobs.put_nowait(0)
            await jobs.join()
        assert not worker.done()
        worker.cancel()

    run_async(main)


@pytest.mark.parametrize("is_filled_earlier", [False, True])
def test_scopes_own_jobs_fail_and_the_error_names_the_remedy(
    run_async, synod_database_url, balances, is_filled_earlier
):
    async def main(client, _):
        jobs = asyncio.Queue()
        async with await psycopg.AsyncConnection.connect(synod_database_url, autocommit=True) as conn:
            if is_filled_earlier:
                jobs.put_nowait(DEBIT)
            with pytest.raises(synod.UsageError, match=r"inherited the context.*start it at startup"):
                async with client.transaction():
                    if not is_filled_earlier:
                        jobs.put_nowait(DEBIT)
                    await asyncio.gather(work_on(jobs, conn.execute))

    run_async(main)
    assert balances() == [100]


def test_task_that_borrows_from_a_queue_is_no_worker(run_async, synod_database_url, balances):
    async def main(client, _):
        tokens, connections = asyncio.Queue(), asyncio.Queue()
        pool = await asyncpg.create_pool(synod_database_url, min_size=1, max_size=1)
        conn = await asyncpg.connect(synod_database_url)

        async def debit_with_token():
            await tokens.get()
            await pool.execute(DEBIT)

        async def debit_with_connection():
            while True:
                return await (await connections.get()).execute(DEBIT)

        for debit in (debit_with_token, debit_with_connection):
            with pytest.raises(synod.UsageError, match="not registered"):
                async with client.transaction():
                    with synod.outside():
                        await pool.execute("SELECT 1")
                        tokens.put_nowait(1)
                        connections.put_nowait(conn)
                    await asyncio.gather(debit())
        await conn.close()
        pool.terminate()

    run_async(main)
    assert balances() == [100]
