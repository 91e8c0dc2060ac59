"""A scope cannot begin in a local transaction whose rollback could not undo it, from whichever task."""

import asyncio
import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import psycopg
import pymysql
import pytest
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from support import DEBIT, ENCLOSED, assert_can_begin, assert_cannot_begin, django_database

import synod


def blocking_scope():
    with contextlib.closing(synod.Client()) as client, client.transaction():
        pass


async def async_scope():
    async with synod.AsyncClient().transaction():
        pass


async def assert_rejected(work):
    with pytest.raises(synod.UsageError, match=ENCLOSED):
        await work


@contextlib.asynccontextmanager
async def psycopg_block(url):
    async with await psycopg.AsyncConnection.connect(url) as conn, conn.transaction():
        yield


@contextlib.asynccontextmanager
async def asyncpg_start(url):
    async with contextlib.AsyncExitStack() as stack:
        conn = await asyncpg.connect(url)
        stack.push_async_callback(conn.close)
        await conn.transaction().start()
        yield


@contextlib.asynccontextmanager
async def asyncpg_sql(url):
    async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as conn:
        await conn.execute(f"BEGIN; {DEBIT}")
        yield
        await conn.execute("ROLLBACK")


@contextlib.asynccontextmanager
async def sqlalchemy_connection(url):
    engine = create_async_engine(make_url(url).set(drivername="postgresql+asyncpg"))
    async with engine.connect() as connection:
        await connection.begin()
        yield
    await engine.dispose()


@contextlib.asynccontextmanager
async def sqlalchemy_session(url):
    engine = create_async_engine(make_url(url).set(drivername="postgresql+asyncpg"))
    async with AsyncSession(engine) as db, db.begin():
        yield


@pytest.mark.parametrize(
    "transaction", [psycopg_block, asyncpg_start, asyncpg_sql, sqlalchemy_connection, sqlalchemy_session]
)
def test_only_tasks_that_the_transactions_code_has_started_are_inside_it(synod_database_url, balances, transaction):
    async def scope_after(event):
        await event.wait()
        await async_scope()

    async def main():
        has_begun, has_ended = asyncio.Event(), asyncio.Event()
        other_request = asyncio.create_task(scope_after(has_begun))
        async with transaction(synod_database_url):
            await assert_rejected(async_scope())
            await assert_rejected(asyncio.wait_for(async_scope(), 60))
            await assert_rejected(asyncio.gather(async_scope()))
            await assert_rejected(asyncio.to_thread(blocking_scope))
            await assert_rejected(asyncio.get_running_loop().run_in_executor(None, blocking_scope))
            with synod.outside():
                await asyncio.create_task(async_scope())
            has_begun.set()
            await other_request
            later = asyncio.create_task(scope_after(has_ended))
        has_ended.set()
        await later

    asyncio.run(main())


def test_task_is_not_inside_the_connections_next_transaction(synod_database_url, balances):
    async def main():
        has_begun = asyncio.Event()

        async def scope_later():
            await has_begun.wait()
            await async_scope()

        async with await psycopg.AsyncConnection.connect(synod_database_url) as conn:
            await conn.execute(DEBIT)
            later = asyncio.create_task(scope_later())
            await conn.commit()
            async with conn.transaction():
                has_begun.set()
                await later

    asyncio.run(main())


def test_unregistered_session_and_connection_count_from_their_begin(client):
    engine = create_engine("sqlite://")
    with Session(engine) as db, ThreadPoolExecutor() as executor:
        db.begin()
        assert_cannot_begin(client)
        executor.submit(assert_cannot_begin, client).result()
        db.rollback()
        db.execute(text("SELECT 1"))
        executor.submit(assert_can_begin, client).result()
    with engine.connect() as connection:
        connection.begin()
        assert_cannot_begin(client)
    assert_can_begin(client)


@pytest.mark.parametrize("is_savepoint", [False, True])
def test_sessions_hook_can_begin_a_scope_only_after_the_real_commit(client, engine, balances, is_savepoint):
    def assert_rejected_in_session(client):
        with pytest.raises(synod.UsageError, match="inside a session's `begin`"):
            assert_can_begin(client)

    check = assert_rejected_in_session if is_savepoint else assert_can_begin
    with Session(engine) as db, db.begin(), db.begin_nested() if is_savepoint else contextlib.nullcontext():
        db.execute(text(DEBIT))
        event.listen(db, "before_commit", lambda _: assert_rejected_in_session(client), once=True)
        event.listen(db, "after_commit", lambda _: check(client), once=True)
    assert balances() == [90]


UNREGISTERED_DJANGO = """
import django.conf, django.db.transaction, synod
django.conf.settings.configure(DATABASES={{"default": {database}}})
scope = synod.Client().transactional(lambda: print("committed"))
with django.db.transaction.atomic():
    try:
        scope()
    except synod.UsageError as error:
        print(error)
scope()
"""


def test_atomic_of_an_unregistered_django_counts(synod_agent, synod_database_url):
    program = UNREGISTERED_DJANGO.format(database=django_database(synod_database_url))
    inside, after = subprocess.check_output([sys.executable, "-c", program], text=True).splitlines()
    assert (inside[: len(ENCLOSED)], after) == (ENCLOSED, "committed")


def test_postgres_shows_whether_a_function_has_written(client, synod_database_url, functions):
    with psycopg.connect(synod_database_url, row_factory=psycopg.rows.dict_row) as conn:
        conn.execute("SELECT balance FROM balance_of(1)")
        assert_can_begin(client)
        conn.execute("SELECT balance FROM debit(150)")
        assert_cannot_begin(client)
        conn.rollback()


@pytest.mark.parametrize("driver", ["postgresql+asyncpg", "postgresql+psycopg_async"])
def test_postgres_shows_that_to_an_async_driver(synod_agent, synod_database_url, functions, driver):
    async def main():
        engine = create_async_engine(make_url(synod_database_url).set(drivername=driver))
        async with AsyncSession(engine) as db:
            await db.execute(text("SELECT balance FROM balance_of(1)"))
            await async_scope()
            await db.execute(text("SELECT balance FROM debit(150)"))
            await assert_rejected(async_scope())
        await engine.dispose()

    asyncio.run(main())


def test_mysql_shows_whether_a_function_can_write(client, mysql_url, mysql_functions):
    url = make_url(mysql_url)
    login = {"host": url.host, "port": url.port, "user": url.username, "password": url.password or ""}
    with pymysql.connect(**login, database=url.database) as conn, conn.cursor() as cursor:
        cursor.execute("SELECT id, year(now()), balance_of(id) FROM accounts")
        assert_can_begin(client)
        for function in ("debit", "charge", f"{url.database}.debit"):
            cursor.execute(f"SELECT id, {function}(150) FROM (SELECT 1 AS id) AS one")
            assert_cannot_begin(client)
            conn.rollback()
            assert_can_begin(client)
