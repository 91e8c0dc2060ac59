"""The limits on a wait for a pool, and its reports to the agent."""

import asyncio
import contextlib
import queue
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from psycopg_pool import ConnectionPool
from support import registered_engine, wait_until

import synod.sqlalchemy
from synod._io import Asyncio
from synod._slots import Slot, Slots
from synod.psycopg import enlist, register

# Longer than the deadline of any test's transaction.
NEVER_MS = 600_000


def test_every_waiter_learns_of_a_stall_after_the_first_is_cancelled():
    async def main():
        now = 0
        slots = Slots(2, clock=lambda: now)
        _, *waiters = requests = [Slot(slots, gtid="", is_initiator=False, began_at=0, depth=0) for _ in range(1000)]
        assert all(slots.enqueue(slot, 4) for slot in requests)
        first, *others = [asyncio.create_task(slots.wait(Asyncio(), slot, 600, until_stall=True)) for slot in waiters]
        await asyncio.sleep(0)
        assert not any(task.done() for task in others)
        first.cancel()
        now = 1
        await asyncio.wait_for(asyncio.gather(*others), 60)

    asyncio.run(main())


@pytest.fixture
def small_pool(synod_database_url):
    with ConnectionPool(synod_database_url, min_size=2, open=False) as pool:
        register(pool)
        yield pool


@contextlib.contextmanager
def holding_only_slot(client, pool):
    """Yield the gtid of a transaction in another thread."""
    enlisted, released = queue.Queue(), threading.Event()

    def hold():
        with client.transaction(deadline=120) as txn:
            enlist(pool)
            enlisted.put(txn.gtid)
            released.wait()

    with ThreadPoolExecutor() as executor:
        executor.submit(hold)
        try:
            yield enlisted.get(timeout=60)
        finally:
            released.set()


def enlist_and_ignore_error(proxy, pool, *, takes_lock=False, max_attempts=1):
    def work():
        if takes_lock:
            synod.Transaction.current().lock("contention")
        with contextlib.suppress(synod.RetryableError):
            enlist(pool)

    with contextlib.closing(synod.Client(proxy.address)) as client:
        client.transactional(max_attempts=max_attempts)(work)()


def test_wait_for_a_slot_ends_at_the_lock_timeout(client, proxy, small_pool):
    proxy.set_lock_timeout(100)
    with holding_only_slot(client, small_pool), pytest.raises(synod.RetryableError, match="lock_timeout_ms"):
        enlist_and_ignore_error(proxy, small_pool)
    assert "pool_wait" not in proxy.ops


def test_wait_for_an_exhausted_pool_ends_at_the_lock_timeout(proxy, small_pool):
    proxy.set_lock_timeout(1)
    with small_pool.connection(), small_pool.connection(), pytest.raises(synod.RetryableError, match="exhaust"):
        enlist_and_ignore_error(proxy, small_pool)


def test_wait_for_an_exhausted_engine_ends_at_the_lock_timeout(proxy, engine):
    proxy.set_lock_timeout(1)
    work = synod.Client(proxy.address).transactional(deadline=25)(lambda: synod.sqlalchemy.enlist(engine))
    with engine.connect(), engine.connect(), engine.connect(), pytest.raises(synod.RetryableError, match=r"^the pool"):
        work()


def test_wait_for_an_exhausted_async_engine_ends_at_the_lock_timeout(proxy, synod_database_url):
    async def main():
        engine = registered_engine(synod_database_url, "postgresql+asyncpg")
        async with engine.connect(), engine.connect(), engine.connect():
            with pytest.raises(synod.RetryableError, match="exhaust"):
                async with synod.AsyncClient(proxy.address).transaction(deadline=25):
                    await synod.sqlalchemy.async_enlist(engine)
        await engine.dispose()

    proxy.set_lock_timeout(1)
    asyncio.run(main())


def test_waiter_reports_the_holders_until_it_is_the_victim(client, proxy, small_pool):
    def fail_second(reply):
        if proxy.ops.count("pool_wait") == 2:
            reply.update(error="retry", status=503, reason="deadlock", message="deadlock in the proxy")

    proxy.set_lock_timeout(NEVER_MS)
    proxy.on_reply["pool_wait"] = fail_second
    with holding_only_slot(client, small_pool) as holder, pytest.raises(synod.RetryableError, match="in the proxy"):
        enlist_and_ignore_error(proxy, small_pool, takes_lock=True)
    assert proxy.requests["pool_wait"]["holders"] == [holder]


def test_victim_is_not_retried_if_an_independent_transaction_is_in_doubt(proxy):
    def work():
        raise synod.InDoubtError("its response was lost", "gtid")

    proxy.on_reply["end"] = lambda reply: reply.update(error="retry", status=503, reason="deadlock")
    with contextlib.closing(synod.Client(proxy.address)) as client, pytest.raises(synod.AbortedError) as aborted:
        client.transactional(max_attempts=2)(work)()
    assert (aborted.type, proxy.ops.count("begin")) == (synod.AbortedError, 1)


def test_overloaded_pool_rejects_a_new_transaction_and_serves_its_waiter(client, proxy, small_pool):
    proxy.set_lock_timeout(NEVER_MS)
    proxy.on_reply["pool_wait"] = lambda reply: reply.update(delay_ms=NEVER_MS)
    proxy.on_reply["retry"] = lambda reply: reply.pop("delay_ms", None)
    with ThreadPoolExecutor() as executor, holding_only_slot(client, small_pool):
        waiter = executor.submit(enlist_and_ignore_error, proxy, small_pool, takes_lock=True)
        wait_until(lambda: "pool_wait" in proxy.ops)
        proxy.set_lock_timeout(1)
        with pytest.raises(synod.RetryableError) as rejected:
            enlist_and_ignore_error(proxy, small_pool, max_attempts=2)
    waiter.result()
    assert (rejected.value.reason, proxy.requests["retry"]["overloaded"]) == ("overload", True)
