"""Handlers that are still running after their timeout. The harness checks what becomes of their messages."""

import asyncio
import contextlib
import threading

import pytest
from mode_cases import unique
from support import DEBIT, wait_until

from synod import _hung_handlers
from synod.psycopg import async_enlist, async_publish, enlist, publish

TIMEOUT = 0.5


@pytest.fixture
def release():
    """Return the event for which the hung handlers wait."""
    event = threading.Event()
    yield event
    event.set()


def test_hung_handlers_leave_their_workers_and_connections_to_other_messages(client, pool, balances, release):
    topic, hung = unique("hanging"), []

    @client.consumer(topic, concurrency=1, timeout=TIMEOUT)
    def consume(message):
        enlist(pool).execute(DEBIT)
        if message.key != b"healthy":
            hung.append(message.key)
            release.wait()

    with client.workers():
        for key in ("first", "second", "third"):
            with pool.connection() as conn:
                publish(conn, topic, "", key=key)
            wait_until(lambda key=key: key.encode() in hung)
        with pool.connection() as conn:
            publish(conn, topic, "", key="healthy")
        wait_until(lambda: balances() == [90])
    assert hung == [b"first", b"second", b"third"]


def test_task_that_ignores_its_cancellation_is_replaced(run_async, balances):
    topic, hung = unique("hanging"), []

    async def main(client, pool):
        release, has_hung, has_debited = asyncio.Event(), asyncio.Event(), asyncio.Event()

        @client.consumer(topic, concurrency=1, timeout=TIMEOUT)
        async def consume(message):
            await (await async_enlist(pool)).execute(DEBIT)
            if message.key == b"healthy":
                return has_debited.set()
            hung.append(message.key)
            has_hung.set()
            while not release.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await release.wait()

        try:
            async with asyncio.timeout(60), client.workers():
                for key, event in [("first", has_hung), ("second", has_hung), ("healthy", has_debited)]:
                    event.clear()
                    async with pool.connection() as conn:
                        await async_publish(conn, topic, "", key=key)
                    await event.wait()
        finally:
            release.set()

    run_async(main)
    assert (hung, balances()) == ([b"first", b"second"], [90])


def test_worker_beyond_the_limit_resumes_when_its_handler_returns(client, pool, release, monkeypatch, caplog):
    monkeypatch.setattr(_hung_handlers, "MAX_HUNG_HANDLERS", 0)
    topic, attempts = unique("hanging"), []

    @client.consumer(topic, concurrency=1, timeout=TIMEOUT)
    def consume(message):
        enlist(pool)
        release.wait()
        attempts.append(message.attempt)

    with client.workers():
        with pool.connection() as conn:
            publish(conn, topic, "")
        wait_until(lambda: "its worker is not replaced" in caplog.text)
        release.set()
        wait_until(lambda: len(attempts) == 2)


def test_hung_cancel_is_not_run_again_until_it_returns(client, release, caplog):
    cancels = []
    step = client.step(unique("pay"), concurrency=1, timeout=TIMEOUT)(lambda _, amount: amount)

    @step.on_cancel
    def cancel(_, amount):
        cancels.append(amount)
        release.wait()

    with client.workers():
        with contextlib.suppress(ZeroDivisionError), client.transaction():
            step(1) / 0
        wait_until(lambda: "give its blocking calls a timeout" in caplog.text)
        assert cancels == [1]
        release.set()
        wait_until(lambda: cancels == [1, 1])
