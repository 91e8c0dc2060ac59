"""Work that is independent of a scope, but runs while that is open."""

import asyncio
import contextlib
import contextvars
import signal
import threading
import time

import psycopg
import pytest
from psycopg_pool import AsyncConnectionPool
from support import DEBIT, OPEN_ACCOUNT, UNENLISTED, Abort

import synod
from synod.psycopg import async_enlist, enlist, register


@contextlib.asynccontextmanager
async def async_pool(url, size):
    async with AsyncConnectionPool(url, min_size=size, kwargs={"autocommit": True}, open=False) as pool:
        register(pool)
        yield pool


def wait_for_blocked_statement(url):
    query = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with psycopg.connect(url, autocommit=True) as conn:
        while not conn.execute(query).rowcount:
            time.sleep(0.01)


@pytest.mark.parametrize("enlists", [(True, True, True), (True, True, False, True)])
def test_chain_of_transactions_may_use_the_whole_pool(client, pool, balances, enlists):
    with contextlib.ExitStack() as stack:
        for should_enlist in enlists:
            stack.enter_context(client.transaction(deadline=60))
            if should_enlist:
                enlist(pool).execute(OPEN_ACCOUNT)
            stack.enter_context(synod.outside())
    assert balances() == [100, 5, 5, 5]


@pytest.mark.parametrize(("parent_count", "child_uses_outside"), [(2, False), (1, True)])
def test_transactions_in_tasks_share_a_small_pool(synod_database_url, balances, parent_count, child_uses_outside):
    client = synod.AsyncClient()

    @client.transactional(deadline=60)
    async def child(pool):
        await (await async_enlist(pool)).execute(OPEN_ACCOUNT)
        if child_uses_outside:
            with synod.outside():
                await pool.putconn(await pool.getconn())

    @client.transactional(deadline=60)
    async def parent(pool, all_enlisted):
        await async_enlist(pool)
        await all_enlisted.wait()
        with synod.outside():
            await asyncio.gather(child(pool), child(pool), child(pool))

    async def main():
        all_enlisted = asyncio.Barrier(parent_count)
        async with async_pool(synod_database_url, 3) as pool:
            await asyncio.gather(*(parent(pool, all_enlisted) for _ in range(parent_count)))

    asyncio.run(main())
    assert balances() == [100] + [5, 5, 5] * parent_count


def test_connection_whose_rollback_was_rejected_returns_clean(client, pool, balances):
    conn = pool.getconn()
    # Another request has begun the transaction. This one could not open a scope inside its own.
    contextvars.Context().run(conn.execute, f"BEGIN; {DEBIT}")
    with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
        try:
            conn.execute("ROLLBACK")
        finally:
            pool.putconn(conn)
    assert balances() == [100]


def test_inner_transaction_in_doubt_is_not_the_outer_outcome(client):
    inner = synod.InDoubtError("inner may have committed", "inner")
    for raised in (inner, ExceptionGroup("tasks", [synod.RetryableError("a conflict"), inner])):
        with pytest.raises(synod.AbortedError) as aborted, client.transaction() as txn, synod.outside():
            raise raised
        assert (type(aborted.value), aborted.value.__cause__, txn.outcome) == (synod.AbortedError, raised, "aborted")
    with pytest.raises(SystemExit), client.transaction() as txn, synod.outside():
        raise SystemExit from inner
    assert txn.outcome == "aborted"


@pytest.mark.parametrize("raised", [Abort, SystemExit])
def test_blocked_statement_does_not_commit_after_a_signal(client, pool, synod_database_url, balances, raised):
    def on_signal(*_):
        raise raised

    def interrupt():
        wait_for_blocked_statement(synod_database_url)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, on_signal)
    threading.Thread(target=interrupt, daemon=True).start()
    with pytest.raises(raised), client.transaction(deadline=60):
        enlist(pool).execute(DEBIT)
        with synod.outside(), pool.connection() as conn:
            conn.execute(DEBIT)
    signal.signal(signal.SIGUSR1, previous)
    assert balances() == [100]


def test_blocked_statement_does_not_commit_after_a_cancellation(synod_database_url, balances):
    @synod.AsyncClient().transactional(deadline=60)
    async def work(pool):
        await (await async_enlist(pool)).execute(DEBIT)
        with synod.outside():
            async with pool.connection() as conn:
                await conn.execute(DEBIT)

    async def main():
        async with async_pool(synod_database_url, 2) as pool:
            task = asyncio.create_task(work(pool))
            await asyncio.to_thread(wait_for_blocked_statement, synod_database_url)
            task.cancel()
            await task

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert balances() == [100]
