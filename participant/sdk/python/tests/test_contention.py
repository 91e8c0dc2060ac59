"""The order of a pool's queue, the limits on a wait, and its reports to the agent."""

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


def gtid_at(ms):
    return f"00000000-{ms:04x}-7000-8000-000000000000"


def enqueue(slots, ms, *, is_handler=False, is_initiator=False, depth=0):
    """Return the slot of a scope that began at this time and can wait 4 s, or None if it is rejected."""
    gtid = "" if is_handler else gtid_at(ms)
    slot = Slot(slots, gtid=gtid, is_initiator=is_initiator, began_at=ms / 1000, depth=depth)
    return slot if slots.enqueue(slot, 4) else None


def test_slots_go_to_the_oldest_scope_first():
    slots = Slots(2, clock=lambda: 0)
    holder = enqueue(slots, 9)
    waiters = [enqueue(slots, 5), enqueue(slots, 4, is_handler=True), enqueue(slots, 3), enqueue(slots, 5)]
    enqueue(slots, 1).release()
    for index in (2, 1, 0, 3):
        assert not waiters[index].is_granted
        holder.release()
        holder = waiters[index]
        assert holder.is_granted


def test_callees_pass_older_initiators_to_the_reserved_slot():
    now = 0
    slots = Slots(3, clock=lambda: now)
    slots.reserve_for_callees()
    first, second = (enqueue(slots, ms, is_initiator=True) for ms in (1, 2))
    callee = enqueue(slots, 9)
    assert [slot.is_granted for slot in (first, second, callee)] == [True, False, True]
    now = 4.999
    callee.release()
    assert not second.is_granted
    now = 5
    asyncio.run(slots.wait(Asyncio(), second, now, until_stall=True))
    assert second.is_granted


def test_initiators_that_a_callee_will_pass_do_not_get_it_rejected():
    now = 0
    slots = Slots(3, clock=lambda: now)
    slots.reserve_for_callees()
    for ms in (1, 2, 3):
        enqueue(slots, ms, is_initiator=True)
    now = 2
    assert enqueue(slots, 8, is_initiator=True) is None
    assert enqueue(slots, 9).is_granted


def test_only_transactions_that_would_wait_too_long_are_rejected():
    def admits(ms, **options):
        if slot := enqueue(slots, ms, **options):
            slot.release()
        return slot is not None

    now = 0
    slots = Slots(2, clock=lambda: now)
    earlier = [enqueue(slots, ms) for ms in (2, 3, 4, 5)]
    now = 1
    assert admits(9)
    now = 1.001
    assert [admits(9), admits(1), admits(9, is_handler=True), admits(9, depth=1)] == [False, True, True, True]
    now = 5
    earlier[0].release()
    now = 5.199
    earlier[1].release()
    assert admits(9)
    now = 5.201
    assert not admits(9)


def test_queue_is_standing_from_its_200th_scope_until_it_is_empty() -> None:
    now = 0.0
    slots = Slots(2, clock=lambda: now)
    for start_ms in (0, 2000):
        admitted = []
        for ms in range(start_ms, start_ms + 960, 4):
            now = ms / 1000
            if slot := enqueue(slots, ms):
                admitted.append(slot)
        assert sum(not slot.is_granted for slot in admitted) == 200
        for slot in admitted:
            slot.release()


def test_burst_that_is_draining_does_not_become_a_standing_queue() -> None:
    now = 0.0
    slots = Slots(2, clock=lambda: now)
    admitted = [enqueue(slots, 0) for _ in range(150)]
    for ms in range(10, 1000, 10):
        now = ms / 1000
        admitted.pop(0).release()
        admitted.pop(0).release()
        admitted.append(enqueue(slots, ms))
        assert admitted[-1] is not None


def test_only_the_youngest_transactions_are_reported_as_holders():
    slots = Slots(200)
    for ms in range(70):
        enqueue(slots, ms)
        enqueue(slots, ms, is_handler=True)
    assert slots.youngest_holders() == [gtid_at(ms) for ms in range(6, 70)]


def test_every_waiter_learns_of_a_stall_after_the_first_is_cancelled():
    async def main():
        now = 0
        slots = Slots(2, clock=lambda: now)
        _, *waiters = [enqueue(slots, ms) for ms in range(1000)]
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
        raise synod.InDoubtError("its response was lost", gtid_at(1))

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
