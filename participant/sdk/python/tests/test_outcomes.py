"""The outcome that a transaction reports after each kind of interruption, compared with the database."""

import asyncio
import contextlib
import pickle
import signal
import threading

import anyio
import pytest
from sqlalchemy import event, inspect
from support import DEBIT, WITHHOLD, Abort, Account, call_unavailable_service

import synod
import synod.sqlalchemy
from synod.psycopg import async_enlist, enlist
from synod.wsgi import SynodMiddleware

# Each function below cancels its work after this many seconds. The test advances the event loop's clock instead.
LIMIT = 60


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


async def timeout(work):
    async with asyncio.timeout(LIMIT):
        await work


async def wait_for(work):
    await asyncio.wait_for(work, LIMIT)


async def timeout_around_task_group(work):
    await timeout(in_task_group(work))


async def timeout_around_gather(work):
    await timeout(asyncio.gather(work))


async def failing_sibling(work):
    await in_task_group(timeout(asyncio.Event().wait()), work)


async def anyio_cancel_scope(work):
    with anyio.fail_after(LIMIT):
        await work


async def repeated_cancel(work):
    task = asyncio.create_task(work)
    await asyncio.wait([task], timeout=LIMIT)
    while task.cancel():  # noqa: ASYNC110
        await asyncio.sleep(0)
    await task


def interrupt_commit(proxy, interrupt, *, commits):
    """Call `interrupt` instead of passing on the reply to `end`, or, unless it `commits`, that request itself."""

    def withhold(_):
        interrupt()
        return WITHHOLD

    (proxy.on_reply if commits else proxy.on_request)["end"] = withhold


@contextlib.contextmanager
def raising_on_signal(error):
    """Yield a function with which any thread makes the main thread raise an error."""

    def on_signal(*_):
        raise error

    previous = signal.signal(signal.SIGUSR1, on_signal)
    try:
        yield lambda: signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize(
    ("point", "outcome", "commits"),
    [("work", "aborted", False), ("request", "in_doubt", False), ("reply", "in_doubt", True)],
)
@pytest.mark.parametrize(
    "cancelling",
    [
        timeout,
        wait_for,
        timeout_around_task_group,
        timeout_around_gather,
        failing_sibling,
        anyio_cancel_scope,
        repeated_cancel,
    ],
)
def test_cancellation(client, proxy, run_async, balances, cancelling, point, outcome, commits):
    async def main(_, pool):
        loop = asyncio.get_running_loop()
        real_time = loop.time
        txn = None

        def expire():
            loop.call_soon_threadsafe(setattr, loop, "time", lambda: real_time() + LIMIT)

        @synod.AsyncClient(proxy.address).transactional(deadline=2 * LIMIT)
        async def work():
            nonlocal txn
            txn = synod.AsyncTransaction.current()
            await (await async_enlist(pool)).execute(DEBIT)
            if point == "work":
                expire()
                await asyncio.Event().wait()

        interrupt_commit(proxy, expire, commits=commits)
        with pytest.raises((TimeoutError, ExceptionGroup, asyncio.CancelledError)):
            await cancelling(work())
        assert txn.outcome == outcome
        return txn.gtid

    assert (client.resolve(run_async(main)), balances()) == (commits, [90 if commits else 100])


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("raised", [Abort, KeyboardInterrupt, SystemExit])
def test_signal_during_the_commit(client, proxy, engine, balances, raised, commits):
    account = Account(balance=5)
    with (
        raising_on_signal(raised) as interrupt,
        pytest.raises(synod.InDoubtError if raised is Abort else raised) as caught,
        synod.Client(proxy.address).transaction() as txn,
    ):
        interrupt_commit(proxy, interrupt, commits=commits)
        synod.sqlalchemy.enlist(engine).add(account)
    # An object that looked new would be inserted a second time.
    assert inspect(account).has_identity
    assert (txn.outcome, client.resolve(txn.gtid), balances()) == ("in_doubt", commits, [100, 5] if commits else [100])
    if raised is Abort:
        assert pickle.loads(pickle.dumps(caught.value)).gtid == txn.gtid


def test_interrupted_hook_leaves_the_transaction_committed(client, engine, balances):
    def interrupt(_):
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), client.transaction() as txn:
        db = synod.sqlalchemy.enlist(engine)
        db.add(Account(balance=5))
        event.listen(db, "after_commit", interrupt)
    assert (txn.outcome, balances()) == ("committed", [100, 5])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("raised", [Abort, KeyboardInterrupt])
def test_exception_in_a_block_aborts(client, run_async, is_async, raised):
    async def main(client, _):
        with pytest.raises(raised):
            async with client.transaction() as txn:
                raise raised
        return txn

    if is_async:
        txn = run_async(main)
    else:
        with pytest.raises(raised), client.transaction() as txn:
            raise raised
    assert txn.outcome == "aborted"


@pytest.mark.parametrize(("failure_count", "outcome", "balance"), [(1, "committed", 90), (2, "aborted", 100)])
def test_every_attempt_has_the_outcome_of_the_last(client, pool, balances, failure_count, outcome, balance):
    attempts = []

    @client.transactional(max_attempts=2)
    def work():
        attempts.append(synod.Transaction.current())
        assert attempts[0].outcome is None
        enlist(pool).execute(DEBIT)
        if len(attempts) <= failure_count:
            call_unavailable_service()

    with contextlib.suppress(synod.RetryableError):
        work()
    assert ([txn.outcome for txn in attempts], balances()) == ([outcome] * 2, [balance])
    assert client.resolve(attempts[0].gtid) == (outcome == "committed")


def test_callee_claims_no_outcome(client):
    joined = []

    def view(environ, start_response):
        joined.append(client.join(synod.Transaction.current)())
        start_response("200 OK", [])
        return [b""]

    app = SynodMiddleware(view, joins=["POST /"])
    headers = {}
    with client.transaction() as txn, txn.call("POST", "http://a/") as call:
        environ = {"REQUEST_METHOD": "POST", "HTTP_SYNOD_CONTEXT_BIN": call.headers["synod-context-bin"]}
        list(app(environ, lambda _, added: headers.update(added)))
        call.complete(200, headers)
    assert (txn.outcome, joined[0].outcome, joined[0].gtid) == ("committed", None, txn.gtid)


@pytest.mark.parametrize(("op", "fails"), [("barrier", False), ("end", False), ("end", True)])
def test_barrier_whose_commit_is_unconfirmed_is_in_doubt(client, proxy, pool, op, fails):
    def handler():
        enlist(pool)
        if fails:
            raise Abort

    with client.transaction() as txn:
        step_id = f"{txn.gtid}/1/1/1"
    proxy.on_reply[op] = lambda reply: reply.update(error="in_doubt", message="no standby", status=503)
    with pytest.raises(synod.InDoubtError, match="no standby") as caught:
        synod.Client(proxy.address).barrier(step_id, "try", None, handler)
    assert (caught.value.gtid, caught.value.status, "resolve" in proxy.ops) == (None, 503, False)


def test_barrier_whose_reply_lacks_the_output_is_in_doubt(client, proxy, pool):
    def handler():
        enlist(pool)
        return "authorized"

    with client.transaction() as txn:
        step_id = f"{txn.gtid}/1/1/1"
    proxy.on_reply["end"] = lambda reply: reply.pop("output")
    with pytest.raises(synod.InDoubtError, match="lacks the barrier's output"):
        synod.Client(proxy.address).barrier(step_id, "try", None, handler)
    assert client.barrier(step_id, "try", None, handler) == "authorized"


def test_example_of_the_guide(run_async, balances):
    async def debit_with_timeout(client, pool) -> bool:
        txn = None

        @client.transactional
        async def debit():
            nonlocal txn
            txn = synod.AsyncTransaction.current()
            conn = await async_enlist(pool)
            await conn.execute("UPDATE accounts SET balance = balance - 10 WHERE id = 1")

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2):
                await debit()
        if txn is None:  # The work has not begun.
            return False
        if txn.outcome == "in_doubt":
            return await client.resolve(txn.gtid)
        return txn.outcome == "committed"

    has_committed = run_async(debit_with_timeout)
    assert balances() == [90 if has_committed else 100]
