"""The wrong and the right code of the page "Common mistakes", and the excerpts of the other pages."""

import asyncio
import contextlib
import queue
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from unittest import mock

import fastapi
import flask
import httpx
import pytest
from mode_cases import stub
from psycopg_pool import ConnectionPool
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.orm import Session
from support import DEBIT, OPEN_ACCOUNT, UNENLISTED, WITHHOLD, Abort, conflict, serve, wait_until, wsgi_client

import synod.fastapi
import synod.flask
import synod.httpx
import synod.sqlalchemy
from synod.psycopg import async_enlist, enlist, publish, publish_many, register


@pytest.fixture
def app():
    app = flask.Flask(__name__)
    app.wsgi_app = synod.flask.SynodMiddleware(app)
    return app


def test_pool_must_be_enlisted(client, pool, balances):
    def debit_on_pool():
        with pool.connection() as conn:
            conn.execute(DEBIT)

    def debit_enlisted():
        enlist(pool).execute(DEBIT)

    with pytest.raises(synod.UsageError, match=UNENLISTED):
        client.transactional(debit_on_pool)()
    assert balances() == [100]
    client.transactional(debit_enlisted)()
    assert balances() == [90]


def abort_after(client, work):
    with pytest.raises(Abort), client.transaction():
        work()
        raise Abort


def test_pool_must_be_registered(client, synod_database_url, balances):
    url = synod_database_url
    pool = ConnectionPool(url, open=True)

    def debit():
        with pool.connection() as conn:
            conn.execute(DEBIT)

    with pool:
        with pytest.raises(synod.UsageError, match="is not registered"):
            client.transactional(enlist)(pool)
        with pytest.raises(synod.UsageError, match="it is not registered and enlisted"):
            client.transactional(debit)()
    assert balances() == [100]

    pool = ConnectionPool(url, open=True)
    register(pool)

    with pool:
        with pytest.raises(synod.UsageError, match=UNENLISTED):
            client.transactional(debit)()
        abort_after(client, lambda: enlist(pool).execute(DEBIT))
    assert balances() == [100]


def test_call_needs_the_transport(client, pool, app, balances):
    app.post("/debits")(client.join(lambda: enlist(pool).execute(DEBIT) and ""))
    url, transport = "http://accounts", httpx.WSGITransport(app)

    def debit():
        return accounts.post("/debits").status_code

    accounts = httpx.Client(base_url=url, transport=transport)
    with client.transaction(), synod.outside():  # The callee shares this thread, unlike a real one.
        assert debit() == 400
    assert balances() == [100]

    accounts = httpx.Client(base_url=url, transport=synod.httpx.Transport(transport))
    assert (client.transactional(debit)(), balances()) == (200, [90])


def test_view_must_be_marked(client, pool, app, balances):
    @app.post("/v1/debits")
    def debit_without_mark():
        enlist(pool).execute(DEBIT)
        return "debited"

    @app.post("/v2/debits")
    @client.join
    def debit_with_mark():
        enlist(pool).execute(DEBIT)
        return "debited"

    with pytest.raises(synod.AbortedError), client.transaction():
        response = wsgi_client(app).post("/v1/debits")
    assert (response.status_code, balances()) == (400, [100])
    assert "its route does not join" in response.text
    client.transactional(wsgi_client(app).post)("/v2/debits")
    assert balances() == [90]


def test_scope_must_be_outermost(client, engine, balances):
    def debit_in_local_transaction():
        with Session(engine) as db, db.begin():
            db.execute(text(OPEN_ACCOUNT))
            with client.transaction():
                synod.sqlalchemy.enlist(engine).execute(text(DEBIT))

    def debit_in_scope():
        with client.transaction():
            db = synod.sqlalchemy.enlist(engine)
            db.execute(text(OPEN_ACCOUNT))
            db.execute(text(DEBIT))

    with pytest.raises(synod.UsageError, match="a scope was opened inside a session's `begin`"):
        debit_in_local_transaction()
    assert balances() == [100]
    debit_in_scope()
    assert balances() == [90, 5]


def test_second_call_needs_a_key(client, pool, app, balances):
    @app.post("/v1/accounts/<name>")
    @client.join
    def open_without_key(name):
        enlist(pool).execute(OPEN_ACCOUNT)
        return "opened"

    @app.post("/v2/accounts/<name>")
    @client.join
    def open_with_key(name):
        synod.Transaction.current().independent_by(name)
        enlist(pool).execute(OPEN_ACCOUNT)
        return "opened"

    @client.transactional
    def open_both(version):
        for name in ["ada", "bob"]:
            wsgi_client(app).post(f"/{version}/accounts/{name}")

    with pytest.raises(synod.OverlapError, match="overlapping branches"):
        open_both("v1")
    assert balances() == [100]
    open_both("v2")
    assert balances() == [100, 5, 5]


def test_failed_call_must_be_discarded(client, pool, balances):
    stub = httpx.MockTransport(lambda _: httpx.Response(500))
    loyalty = httpx.Client(base_url="http://loyalty", transport=synod.httpx.Transport(stub))

    def add_points_or_ignore():
        with contextlib.suppress(httpx.HTTPError):
            loyalty.post("/points").raise_for_status()

    def add_points_or_discard():
        txn = synod.Transaction.current()
        try:
            response = loyalty.post("/points")
        except httpx.TransportError as error:
            txn.discard(error)
        else:
            if not response.is_success:
                txn.discard(response)

    @client.transactional
    def order(add_points):
        enlist(pool).execute(DEBIT)
        add_points()

    with pytest.raises(synod.AbortedError, match="cannot commit: POST http://loyalty/points failed"):
        order(add_points_or_ignore)
    assert balances() == [100]
    order(add_points_or_discard)
    assert balances() == [90]


def test_thread_needs_share(client, pool, balances):
    def debit_in_thread():
        def debit():
            with pool.connection() as conn:
                conn.execute(DEBIT)

        executor.submit(debit).result()

    def debit_in_shared_thread():
        def debit():
            enlist(pool).execute(DEBIT)

        executor.submit(synod.share(debit)).result()

    with ThreadPoolExecutor() as executor:
        with pytest.raises(synod.UsageError, match=UNENLISTED):
            client.transactional(debit_in_thread)()
        abort_after(client, debit_in_shared_thread)
        assert balances() == [100]
        client.transactional(debit_in_shared_thread)()
        assert balances() == [90]


def test_block_commits_despite_an_error_response(client, pool, app, balances):
    is_frozen = True

    @app.post("/v1/debits")
    def refuse_by_returning():
        with client.transaction():
            enlist(pool).execute(DEBIT)
            if is_frozen:
                return "the account is frozen", 409
        return "debited"

    @app.post("/v2/debits")
    def refuse_by_raising():
        with client.transaction():
            enlist(pool).execute(DEBIT)
            if is_frozen:
                flask.abort(409, "the account is frozen")
        return "debited"

    assert (app.test_client().post("/v1/debits").status_code, balances()) == (409, [90])
    assert (app.test_client().post("/v2/debits").status_code, balances()) == (409, [90])


counter_lock = threading.Lock()


def count_with_own_lock(conn) -> None:
    with counter_lock:
        [value] = conn.execute("SELECT value FROM counter").fetchone()
        conn.execute("UPDATE counter SET value = %s", [value + 1])
        conn.commit()


def count_with_row_lock(conn) -> None:
    [value] = conn.execute("SELECT value FROM counter FOR UPDATE").fetchone()
    conn.execute("UPDATE counter SET value = %s", [value + 1])


@pytest.mark.parametrize(("count", "expected"), [(count_with_own_lock, 1), (count_with_row_lock, 2)])
def test_only_a_row_lock_lasts_until_the_commit(client, pool, app, count, expected):
    def query(sql):
        with synod.outside(), pool.connection() as conn:
            return conn.execute(sql)

    query("DROP TABLE IF EXISTS counter; CREATE TABLE counter AS SELECT 0 AS value")
    app.post("/")(client.join(lambda: count(enlist(pool)) or ""))
    http = wsgi_client(app)

    with ThreadPoolExecutor() as executor, client.transaction():
        http.post("/")
        with synod.outside():
            second = executor.submit(client.transactional(http.post), "/")
        wait_until(lambda: query("SELECT FROM pg_locks WHERE NOT granted").rowcount)
    assert (second.result().status_code, query("TABLE counter").fetchall()) == (200, [(expected,)])


async def has_debited_unless_timeout(client, pool, timeout) -> bool:
    try:
        async with timeout, client.transaction():
            await (await async_enlist(pool)).execute(DEBIT)
    except TimeoutError:
        return False
    return True


async def has_debited_by_outcome(client, pool, timeout) -> bool:
    txn = None
    with contextlib.suppress(TimeoutError):
        async with timeout, client.transaction() as txn:
            await (await async_enlist(pool)).execute(DEBIT)
    if txn is not None and txn.outcome == "in_doubt":
        return await client.resolve(txn.gtid)
    return txn is not None and txn.outcome == "committed"


@pytest.mark.parametrize(("debit", "expected"), [(has_debited_unless_timeout, False), (has_debited_by_outcome, True)])
def test_timeout_is_not_an_abort(run_async, proxy, balances, debit, expected):
    async def main(_, pool):
        loop, timeout = asyncio.get_running_loop(), asyncio.timeout(None)

        def expire(_):
            del proxy.on_reply["end"]
            loop.call_soon_threadsafe(timeout.reschedule, 0)
            return WITHHOLD

        proxy.on_reply["end"] = expire
        with contextlib.closing(synod.AsyncClient(proxy.address)) as client:
            return await debit(client, pool, timeout)

    assert (run_async(main), balances()) == (expected, [90])


def test_retry_must_load_what_it_changes(client, pool, balances):
    account, attempts = {"balance": 100}, []

    def charge():
        attempts.append(None)
        if len(attempts) % 2:
            conflict()

    @client.transactional(max_attempts=5)
    def debit_loaded_earlier():
        account["balance"] -= 10
        enlist(pool).execute("UPDATE accounts SET balance = %s WHERE id = 1", [account["balance"]])
        charge()

    @client.transactional(max_attempts=5)
    def debit_loaded_inside():
        conn = enlist(pool)
        [balance] = conn.execute("SELECT balance FROM accounts WHERE id = 1 FOR UPDATE").fetchone()
        conn.execute("UPDATE accounts SET balance = %s WHERE id = 1", [balance - 10])
        charge()

    debit_loaded_earlier()
    assert balances() == [80]
    debit_loaded_inside()
    assert balances() == [70]


def test_barrier_ignores_a_duplicate_and_rejects_a_late_try(client, pool, balances):
    def authorize(step_id: str, amount: int) -> None:
        def debit() -> None:
            enlist(pool).execute("UPDATE accounts SET balance = balance - %s WHERE id = 1", [amount])

        client.barrier(step_id, "try", amount, debit)

    def void(step_id: str, amount: int) -> None:
        def credit() -> None:
            enlist(pool).execute("UPDATE accounts SET balance = balance + %s WHERE id = 1", [amount])

        client.barrier(step_id, "cancel", amount, credit)

    ids = []
    step = client.step(f"payment-{uuid.uuid4().hex}")(lambda step, _: ids.append(step.id))
    step.on_cancel(lambda *_: None)
    with client.transaction():
        step(1)
        step(2)
    first, second = ids

    authorize(first, 9)
    authorize(first, 9)
    assert balances() == [91]
    void(first, 9)
    void(second, 9)
    with pytest.raises(synod.BarrierError):
        authorize(second, 9)
    assert balances() == [100]


def test_message_has_a_delay_and_headers(client, pool):
    received = queue.Queue()
    delay = timedelta(seconds=1)

    @client.consumer("orders.expired", concurrency=2, timeout=60)
    def expire(message: synod.Message) -> None:
        enlist(pool)
        received.put((message.json(), message.headers["tenant"]))

    with client.workers():
        with pool.connection() as conn, conn.transaction():
            due = datetime.now(UTC) + delay
            publish(conn, "orders.expired", {"id": "A1"}, deliver_at=due, headers={"tenant": "acme"})
        assert received.get(timeout=60) == ({"id": "A1"}, "acme")
        assert datetime.now(UTC) >= due


def test_handler_changes_its_database_and_calls_a_service_in_one_transaction(client, pool, balances):
    inventory = stub(200)

    @client.consumer("holds.expired", transactional=True)
    def release_hold(message: synod.Message) -> None:
        hold = message.json()
        enlist(pool).execute("UPDATE accounts SET balance = balance + %s WHERE id = 1", [hold["amount"]])
        inventory.delete(f"/holds/{hold['id']}").raise_for_status()

    with client.workers():
        with pool.connection() as conn:
            publish(conn, "holds.expired", {"id": "A1", "amount": 10})
        wait_until(lambda: balances() == [110])


def test_many_messages_are_published_and_consumed_at_once(client, pool, balances):
    @client.batch_consumer("accounts.opened")
    def open_accounts(messages: list[synod.Message]) -> None:
        amounts = [message.json()["amount"] for message in messages]
        enlist(pool).execute("INSERT INTO accounts (balance) SELECT unnest(%s::int[])", [amounts])

    with client.workers():
        with pool.connection() as conn, conn.transaction():
            messages = [synod.OutgoingMessage("accounts.opened", {"amount": n}, key="acme") for n in (10, 20, 30)]
            publish_many(conn, messages)
        wait_until(lambda: len(balances()) >= 4)
    assert balances() == [100, 10, 20, 30]


def test_dependency_emails_only_a_committed_order(client):
    mailer = mock.MagicMock()
    connection = mailer.connection.return_value

    class Order(BaseModel):
        id: int

    def confirm_by_email(order: Order) -> Iterator[None]:
        with mailer.connection() as smtp:
            yield
            smtp.send(f"Order {order.id} is confirmed")

    app = fastapi.FastAPI()
    app.add_middleware(synod.fastapi.SynodMiddleware)
    app.router.route_class = synod.fastapi.SynodRoute
    app.post("/", dependencies=[fastapi.Depends(confirm_by_email)])(client.join(lambda: None))
    with serve(app) as http:
        abort_after(client, lambda: http.post("/", json={"id": 16}))
        client.transactional(http.post)("/", json={"id": 17})
        wait_until(lambda: connection.__exit__.call_count == 2)
    assert connection.__enter__.return_value.send.mock_calls == [mock.call("Order 17 is confirmed")]
