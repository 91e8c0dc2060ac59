"""Work that would escape its scope fails before it writes, and innocent work does not."""

import asyncio
import contextlib
import contextvars
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.pool import ThreadPool

import aiomysql
import asyncpg
import flask
import psycopg
import pymysql
import pytest
from psycopg import sql
from psycopg_pool import AsyncConnectionPool
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.orm import Session
from support import (
    DEBIT,
    ENCLOSED,
    OPEN_ACCOUNT,
    UNENLISTED,
    Abort,
    assert_can_begin,
    assert_cannot_begin,
    registered_engine,
)

import synod
import synod.flask
from synod.psycopg import async_enlist, enlist

UNREGISTERED = "not registered and enlisted.*`register`.*outside.*declare_local"


@pytest.fixture
def conn(synod_database_url, balances):
    """A connection that Synod does not know, and that commits each statement."""
    with psycopg.connect(synod_database_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def declare_local(monkeypatch):
    monkeypatch.setattr("synod._guard._local_databases", set())
    return synod.declare_local


@pytest.fixture
def mysql_login(mysql_url):
    url = make_url(mysql_url)
    login = {"host": url.host, "port": url.port, "user": url.username, "password": url.password or ""}
    with pymysql.connect(**login, database=url.database, autocommit=True) as conn, conn.cursor() as cursor:
        cursor.execute("CREATE TABLE notes (id INT)")
        yield login, url.database
        cursor.execute("SELECT * FROM notes")
        rows = cursor.fetchall()
        cursor.execute("DROP TABLE notes")
    assert rows == ()


def copy_row(conn):
    with conn.cursor().copy("COPY accounts (balance) FROM STDIN") as copy:
        copy.write_row([5])


@pytest.mark.parametrize(
    "write",
    [
        lambda conn: conn.execute(DEBIT),
        lambda conn: conn.execute(sql.SQL("DELETE FROM {}").format(sql.Identifier("accounts"))),
        lambda conn: conn.cursor().executemany(DEBIT, [(), ()]),
        lambda conn: list(conn.cursor().stream(DEBIT + " RETURNING id")),
        lambda conn: psycopg.ClientCursor(conn).execute(query=f"SET lock_timeout = 0; {DEBIT}".encode()),
        copy_row,
    ],
)
def test_unregistered_connection_fails_the_scope_even_if_that_is_ignored(client, conn, balances, write):
    with pytest.raises(synod.UsageError, match=UNREGISTERED), client.transaction(), contextlib.suppress(Exception):
        write(conn)
    assert balances() == [100]


def test_unregistered_async_connections_fail(run_async, synod_database_url, balances):
    async def main(client, _):
        own = await psycopg.AsyncConnection.connect(synod_database_url, autocommit=True)
        other = await asyncpg.connect(synod_database_url)
        prepared = await other.prepare(DEBIT)
        for write in (
            lambda: own.execute(DEBIT),
            lambda: other.execute(DEBIT),
            lambda: asyncio.gather(other.fetchval(DEBIT)),
            lambda: other.copy_records_to_table("accounts", records=[(2, 5, 0)]),
            prepared.fetch,
        ):
            with pytest.raises(synod.UsageError, match=UNREGISTERED):
                await client.transactional(write)()
        await own.close()
        await other.close()

    run_async(main)
    assert balances() == [100]


def test_unregistered_mysql_connections_fail(client, run_async, mysql_login):
    login, database = mysql_login
    with pymysql.connect(**login, database=database, autocommit=True) as conn:
        cursor = conn.cursor()
        with pytest.raises(synod.UsageError, match=f"'{database}'.*{UNREGISTERED}"), client.transaction():
            cursor.execute("INSERT INTO notes VALUES (1)")

    async def main(client, _):
        async with aiomysql.connect(**login, db=database, autocommit=True) as conn, conn.cursor() as cursor:
            with pytest.raises(synod.UsageError, match=UNREGISTERED):
                await client.transactional(cursor.execute)("INSERT INTO notes VALUES (1)")

    run_async(main)


def test_unregistered_engine_fails_with_any_driver_unless_it_is_local(client, tmp_path, declare_local):
    path = str(tmp_path / "cache.db")
    engine = create_engine(f"sqlite:///{path}", poolclass=NullPool)

    def execute(statement):
        with engine.begin() as connection:
            return connection.execute(text(statement)).rowcount

    execute("CREATE TABLE cache (id INT)")
    with pytest.raises(synod.UsageError, match=UNREGISTERED):
        client.transactional(execute)("INSERT INTO cache VALUES (1)")
    declare_local(path)
    client.transactional(execute)("INSERT INTO cache VALUES (2)")
    assert execute("DELETE FROM cache") == 1


def test_drivers_connection_from_before_the_scope_fails(client, engine, balances):
    with contextlib.closing(engine.raw_connection()) as raw:
        cursor = raw.cursor()
        with pytest.raises(synod.UsageError, match=UNREGISTERED), client.transaction():
            cursor.execute(DEBIT)
    assert balances() == [100]


def test_local_database_is_exempt_but_its_registered_pool_is_not(client, conn, pool, balances, declare_local):
    declare_local(conn.info.dbname)
    with pytest.raises(Abort), client.transaction():
        conn.execute(DEBIT)
        raise Abort
    with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction(), pool.connection():
        pass
    assert balances() == [90]


def test_outside_a_try_and_a_hook_may_use_any_connection(client, conn, balances):
    step = client.step("unregistered")(lambda *_: conn.execute(DEBIT).rowcount)
    step.on_cancel(lambda *_: None)
    with client.transaction() as txn:
        with synod.outside():
            conn.execute(DEBIT)
        step(None)
        txn.after_commit(lambda: conn.execute(DEBIT))
    assert balances() == [70]


def test_threads_that_a_library_starts_in_a_scope_are_not_part_of_it(client, conn, balances):
    jobs = queue.Queue()
    with client.transaction():
        exporter = threading.Thread(target=lambda: conn.execute(jobs.get()))
        exporter.start()
        jobs.put(DEBIT)
        exporter.join()
    assert balances() == [90]


def test_tasks_of_a_pool_and_an_exporter_and_other_requests_are_innocent(run_async, synod_database_url, balances):
    async def configure(conn):
        await conn.execute("SELECT 1")
        await conn.commit()

    async def main(client, _):
        other = await psycopg.AsyncConnection.connect(synod_database_url, autocommit=True)
        in_scope, after_scope = asyncio.Event(), asyncio.Event()

        async def write_after(event):
            await event.wait()
            await other.execute(OPEN_ACCOUNT)

        lazy = AsyncConnectionPool(synod_database_url, min_size=2, open=False, configure=configure)
        synod.psycopg.register(lazy)
        request = asyncio.create_task(write_after(in_scope))
        async with client.transaction():
            await lazy.open()
            await (await async_enlist(lazy)).execute(DEBIT)
            exporter = asyncio.create_task(write_after(after_scope))
            in_scope.set()
            await request
        after_scope.set()
        await exporter
        await lazy.close()
        await other.close()

    run_async(main)
    assert balances() == [90, 5, 5]


def test_only_a_background_loop_can_write_after_its_scope_has_aborted(run_async, synod_database_url, balances):
    async def main(client, _):
        has_aborted = asyncio.Event()

        async def run_later(sql):
            await has_aborted.wait()
            await other.execute(sql)

        async def export(batches):
            while batches:
                await run_later(batches.pop())

        async with await psycopg.AsyncConnection.connect(synod_database_url, autocommit=True) as other:
            with contextlib.suppress(Abort):
                async with client.transaction():
                    reader, writer = (asyncio.create_task(run_later(sql)) for sql in ("SELECT 1", DEBIT))
                    exporter = asyncio.create_task(export([OPEN_ACCOUNT]))
                    raise Abort
            has_aborted.set()
            await asyncio.gather(reader, exporter)
            with pytest.raises(synod.UsageError, match=f"ended without a commit.*{UNREGISTERED}"):
                await writer

    run_async(main)
    assert balances() == [100, 5]


def test_retry_loop_is_no_background_loop(run_async, synod_database_url, balances):
    async def retry_until_return(write):
        while True:
            with contextlib.suppress(psycopg.OperationalError):
                return await write(DEBIT)

    async def retry_until_break(write):
        while True:
            try:
                await write(DEBIT)
            except psycopg.OperationalError:
                continue
            break

    async def export_with_retries(write):
        batches = [OPEN_ACCOUNT]
        while batches:
            batch = batches.pop()
            while True:
                with contextlib.suppress(psycopg.OperationalError):
                    await write(batch)
                    break

    async def export_until_cancelled(write):
        while True:
            try:
                await write(OPEN_ACCOUNT)
                asyncio.current_task().cancel()
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                return

    async def main(client, _):
        async def run_after_abort(work):
            has_aborted = asyncio.Event()

            async def write(sql):
                await has_aborted.wait()
                await other.execute(sql)

            with contextlib.suppress(Abort):
                async with client.transaction():
                    task = asyncio.create_task(work(write))
                    raise Abort
            has_aborted.set()
            await task

        async with await psycopg.AsyncConnection.connect(synod_database_url, autocommit=True) as other:
            for retry in (retry_until_return, retry_until_break):
                with pytest.raises(synod.UsageError, match="ended without a commit"):
                    await run_after_abort(retry)
            for export in (export_with_retries, export_until_cancelled):
                await run_after_abort(export)

    run_async(main)
    assert balances() == [100, 5, 5]


def in_executor(work):
    with ThreadPoolExecutor() as executor:
        return next(executor.map(lambda _: work(), [None]))


def in_thread_pool(work):
    with ThreadPool(1) as threads:
        return threads.apply(work)


@pytest.mark.parametrize("run", [in_executor, in_thread_pool])
def test_executors_task_gets_the_scope_and_no_other_variable(client, pool, conn, balances, run):
    def debit_on_pool():
        with pool.connection() as borrowed:
            borrowed.execute(DEBIT)

    for debit in (debit_on_pool, lambda: conn.execute(DEBIT)):
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            run(debit)
    variable = contextvars.ContextVar("tenant", default=None)
    with client.transaction():
        variable.set("acme")
        assert run(variable.get) is None
        with synod.outside():
            run(debit_on_pool)
    assert balances() == [90]


def test_executors_thread_does_not_keep_the_scope(client, conn, balances):
    with ThreadPoolExecutor(1) as executor, client.transaction():
        assert executor.submit(synod.in_scope).result()
        with synod.outside():
            executor.submit(conn.execute, DEBIT).result()
    assert balances() == [90]


def test_futures_callback_has_the_scope_of_the_code_that_adds_it(client, pool, conn, balances):
    def call_when_done(work):
        may_finish = threading.Event()
        with ThreadPoolExecutor() as executor:
            executor.submit(may_finish.wait).add_done_callback(lambda _: work())
            may_finish.set()

    def debit_on_pool():
        with pool.connection() as borrowed:
            borrowed.execute(DEBIT)

    for debit in (debit_on_pool, lambda: conn.execute(DEBIT)):
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            call_when_done(debit)
    assert balances() == [100]
    with client.transaction():
        with synod.outside():
            call_when_done(debit_on_pool)
        call_when_done(synod.share(lambda: enlist(pool).execute(OPEN_ACCOUNT)))
    assert balances() == [90, 5]


def test_event_loops_own_callbacks_work_in_a_scope(run_async, balances):
    async def main(client, pool):
        loop = asyncio.get_running_loop()

        def call_back_into_loop():
            return asyncio.run_coroutine_threadsafe(asyncio.sleep(0, "done"), loop).result()

        async with client.transaction():
            assert await loop.run_in_executor(None, call_back_into_loop) == "done"
            await (await async_enlist(pool)).execute(DEBIT)

    run_async(main)
    assert balances() == [90]


def test_event_loops_executor_gets_the_scope(run_async, conn, balances):
    async def main(client, _):
        with pytest.raises(synod.UsageError, match=UNREGISTERED):
            async with client.transaction():
                await asyncio.get_running_loop().run_in_executor(None, conn.execute, DEBIT)

    run_async(main)
    assert balances() == [100]


def test_scope_cannot_begin_in_a_transaction_that_is_explicit_or_has_written(client, pool, conn):
    with pool.connection() as borrowed, borrowed.transaction():
        assert_cannot_begin(client)
    conn.execute("BEGIN")
    assert_cannot_begin(client)
    conn.execute("ROLLBACK")
    conn.execute(DEBIT)
    assert_can_begin(client)

    conn.autocommit = False
    conn.execute("SELECT count(*) FROM accounts")
    assert_can_begin(client)
    for write in (f"WITH debit AS ({DEBIT}) SELECT 1", "/* a routine */ SELECT lo_create(0)"):
        conn.execute(write)
        assert_cannot_begin(client)
        conn.rollback()
    conn.execute("SELECT 1")
    assert_can_begin(client)


@pytest.mark.parametrize("driver", ["postgresql+psycopg", "sqlite"])
def test_scope_cannot_begin_in_a_transaction_of_sqlalchemy(client, synod_database_url, balances, driver):
    url = "sqlite://" if driver == "sqlite" else make_url(synod_database_url).set(drivername=driver)
    engine = create_engine(url)
    with engine.begin() as connection:
        assert_cannot_begin(client)
        connection.execute(text("CREATE TABLE IF NOT EXISTS accounts (balance INT)"))
    with Session(engine) as db:
        db.execute(text("SELECT 1"))
        assert_can_begin(client)
        db.execute(text(OPEN_ACCOUNT))
        assert_cannot_begin(client)
        db.rollback()
    with engine.connect() as connection:
        connection.execute(text(OPEN_ACCOUNT))
        connection.commit()
        connection.execute(text("SELECT 1"))
        assert_can_begin(client)
    engine.dispose()


def test_scope_cannot_begin_in_a_transaction_on_mysql(client, mysql_login):
    login, database = mysql_login
    with pymysql.connect(**login, database=database) as conn, conn.cursor() as cursor:
        cursor.execute("SELECT * FROM notes")
        assert_can_begin(client)
        cursor.execute("INSERT INTO notes VALUES (1)")
        assert_cannot_begin(client)
        conn.rollback()
        assert_can_begin(client)
        conn.begin()
        assert_cannot_begin(client)


@pytest.mark.parametrize("driver", ["postgresql+asyncpg", "postgresql+psycopg_async"])
def test_async_transaction_counts_once_it_has_written(run_async, synod_database_url, balances, driver):
    async def main(client, _):
        engine = registered_engine(synod_database_url, driver)
        begin = client.transactional(asyncio.sleep)
        async with engine.connect() as connection:
            await connection.execute(text("SELECT 1"))
            await begin(0)
            await connection.execute(text(DEBIT))
            with pytest.raises(synod.UsageError, match=ENCLOSED):
                await begin(0)
        async with engine.begin():
            with pytest.raises(synod.UsageError, match=ENCLOSED):
                await begin(0)
        await engine.dispose()

    run_async(main)
    assert balances() == [100]


def test_transaction_of_another_request_on_the_same_thread_does_not_count(client, conn):
    conn.autocommit = False
    contextvars.Context().run(conn.execute, DEBIT)
    contextvars.Context().run(assert_can_begin, client)
    conn.rollback()


def test_view_cannot_join_in_its_requests_transaction(client, conn, caplog):
    app = flask.Flask(__name__)
    app.wsgi_app = synod.flask.SynodMiddleware(app)
    app.before_request(lambda: conn.execute("BEGIN") and None)
    app.post("/")(client.join(mode="optional")(lambda: ""))
    assert app.test_client().post("/").status_code == 500
    assert ENCLOSED in caplog.text


def test_test_mode_rejects_the_same_but_accepts_the_tests_transaction(synod_test_mode, client, pool, conn, balances):
    with pytest.raises(synod.UsageError, match=UNREGISTERED), client.transaction():
        conn.execute(DEBIT)
    with pool.connection() as borrowed, borrowed.transaction(force_rollback=True):
        assert_cannot_begin(client)
        synod_test_mode.redirect(pool, to=borrowed)
        with client.transaction():
            enlist(pool).execute(DEBIT)
        assert borrowed.execute("SELECT balance FROM accounts").fetchall() == [(90,)]
    assert balances() == [100]


def test_advisory_lock_cannot_be_released_before_the_commit(client, pool, balances):
    with pytest.raises(synod.UsageError, match="released an advisory lock"), client.transaction():
        enlist(pool).execute(DEBIT)
        enlist(pool).execute("SELECT pg_advisory_unlock(1)")
    assert balances() == [100]
