"""The rules that do not depend on an ORM or a framework, tested with psycopg."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import httpx
import psycopg
import pytest
from psycopg_pool import ConnectionPool
from support import DEBIT, OPEN_ACCOUNT, RAW_TRANSACTIONS, UNENLISTED, Abort

import synod.httpx
from synod.psycopg import async_enlist, enlist, register
from synod.wsgi import SynodMiddleware


async def debit(pool):
    await (await async_enlist(pool)).execute(DEBIT)


def test_cursor_from_before_the_scope_is_guarded(client, pool, balances):
    with pool.connection() as conn, conn.cursor() as cursor:
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            cursor.execute(DEBIT)
        cursor.execute(OPEN_ACCOUNT)
    assert balances() == [100, 5]


def test_connection_suits_existing_helpers(client, pool, balances):
    with client.transaction(), enlist(pool) as conn:
        assert isinstance(conn, psycopg.Connection)
        conn.execute(DEBIT)
        conn.commit()
        with conn.transaction():
            conn.execute(DEBIT)
            raise psycopg.Rollback
    assert balances() == [90]


def test_outside_on_a_locked_row_does_not_commit(client, pool, balances):
    with pytest.raises(synod.DeadlineExceededError), client.transaction(deadline=1):
        enlist(pool).execute(DEBIT)
        with synod.outside(), pool.connection() as conn:
            conn.execute(DEBIT)
    assert balances() == [100]


def test_many_branches_each_run_a_barrier_in_a_try(client, pool, balances):
    def open_account():
        enlist(pool).execute(OPEN_ACCOUNT)

    @client.step("opening")
    def opening(step, input):
        client.barrier(step.id, "try", input, open_account)

    @client.transactional(deadline=60)
    def work(number):
        open_account()
        opening(number)

    opening.on_cancel(lambda step, input: None)
    with client.workers(), ThreadPoolExecutor(50) as executor:
        list(executor.map(work, range(50)))
    assert len(balances()) == 101


def test_shared_thread_is_part_of_the_transaction(client, pool, balances):
    for commits in (False, True):
        with contextlib.suppress(Abort), client.transaction(), ThreadPoolExecutor() as executor:
            executor.submit(synod.share(lambda: enlist(pool).execute(DEBIT))).result()
            if not commits:
                raise Abort
    assert balances() == [90]


def test_tasks_join_only_through_share(run_async, balances):
    async def main(client, pool):
        async with client.transaction():
            await asyncio.gather(synod.share(debit(pool)), synod.share(debit(pool)))
        with pytest.raises(synod.UsageError, match="share"):
            async with client.transaction():
                conn = await async_enlist(pool)
                await asyncio.gather(conn.execute(DEBIT), return_exceptions=True)

    run_async(main)
    assert balances() == [80]


def test_nested_work_that_is_still_running_prevents_the_commit(run_async, balances):
    async def main(client, pool):
        has_debited = asyncio.Event()

        @client.transactional
        async def transfer():
            await debit(pool)
            has_debited.set()
            await asyncio.Event().wait()

        async with client.transaction():
            task = asyncio.create_task(synod.share(transfer()))
            await has_debited.wait()
            await asyncio.wait([task], timeout=0)

    with pytest.raises(synod.UsageError, match="still running"):
        run_async(main)
    assert balances() == [100]


def test_rollback_of_another_tasks_write_fails_the_scope(run_async, balances):
    async def main(client, pool):
        async with client.transaction():
            conn = await async_enlist(pool)
            other = synod.share(debit(pool))
            async with conn.transaction(force_rollback=True):
                await asyncio.create_task(other)

    with pytest.raises(synod.UsageError, match="another task's writes"):
        run_async(main)


@pytest.mark.parametrize("is_outside", [False, True])
def test_queue_worker_never_joins_the_scope_that_started_it(run_async, balances, is_outside):
    async def main(client, pool):
        with contextlib.suppress(Abort):
            async with client.transaction():
                with synod.outside() if is_outside else contextlib.nullcontext():
                    worker = asyncio.create_task(client.transactional(debit)(pool))
                await asyncio.wait([worker])
                raise Abort
        return worker.exception()

    assert isinstance(run_async(main), type(None) if is_outside else synod.UsageError)
    assert balances() == ([90] if is_outside else [100])


def test_scripts_work_with_the_pools_own_settings(client, synod_database_url, balances):
    def configure(conn):
        conn.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        conn.row_factory = psycopg.rows.dict_row
        conn.prepare_threshold = 0

    with ConnectionPool(synod_database_url, min_size=2, configure=configure) as pool:
        register(pool)
        with client.transaction():
            enlist(pool).execute(DEBIT)
            level = enlist(pool).execute("SHOW transaction_isolation").fetchone()
    assert (level, balances()) == ({"transaction_isolation": "serializable"}, [90])


def test_calls_without_a_response_can_be_discarded(run_async, balances):
    async def main(client, pool):
        async with client.transaction() as txn, httpx.AsyncClient(transport=synod.httpx.AsyncTransport()) as http:
            await debit(pool)
            with pytest.raises(httpx.ConnectError) as refused:
                await http.post("http://127.0.0.1:1/")
            await txn.discard(refused.value)
            with pytest.raises(TimeoutError) as abandoned:
                async with asyncio.timeout(None) as timeout, txn.call("POST", "http://slow/"):
                    timeout.reschedule(0)
                    await asyncio.Event().wait()
            await txn.discard(abandoned.value)

    run_async(main)
    assert balances() == [90]


def test_listed_route_without_the_mark_cannot_write(pool, balances):
    def view(environ, start_response):
        with pool.connection() as conn:
            conn.execute(DEBIT)

    app = SynodMiddleware(view, joins=["POST /debits/{id}"])
    with pytest.raises(synod.UsageError, match="does not join"):
        app({"REQUEST_METHOD": "POST", "PATH_INFO": "/debits/1", "HTTP_SYNOD_CONTEXT_BIN": "any"}, print)
    assert balances() == [100]


def test_block_is_rejected_as_a_decorator(client):
    async def work():
        pass

    for block in (client.transaction(), synod.outside()):
        with pytest.raises(synod.UsageError, match="not a decorator"):
            block(work)


@pytest.mark.parametrize("uses_cursor", [False, True])
@pytest.mark.parametrize("statements", [*RAW_TRANSACTIONS, ["ROLLBACK", DEBIT, "COMMIT"]])
def test_raw_transaction_fails_the_scope(client, pool, balances, statements, uses_cursor):
    with pytest.raises(synod.UsageError, match="with SQL"), client.transaction():
        target = enlist(pool).cursor() if uses_cursor else enlist(pool)
        for sql in statements:
            target.execute(sql)
    assert balances() == [100]
