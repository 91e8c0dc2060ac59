"""A query that runs beside `lock` cannot take its snapshot before the lock is granted."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import mysql_balances
from psycopg import IsolationLevel
from psycopg_pool import AsyncConnectionPool
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine
from support import OPEN_ACCOUNT, AgentProxy

import synod
import synod.psycopg
import synod.sqlalchemy

COUNT = "SELECT count(*) FROM accounts"

# Long enough for a query that does not wait to reach the server. A correct run does not depend on it.
HEAD_START = 0.3


@pytest.fixture
def server(request, driver):
    """Yield the URL, a proxy of the agent, and a function that returns all balances."""
    fixture = request.getfixturevalue
    with contextlib.ExitStack() as stack:
        if driver.startswith("mysql"):
            url, agent = fixture("mysql_url"), fixture("mysql_agent")
            balances = stack.enter_context(contextlib.contextmanager(mysql_balances)(url))
        else:
            url, agent, balances = fixture("synod_database_url"), fixture("synod_agent"), fixture("balances")
        yield url, stack.enter_context(AgentProxy(agent)), balances


def highest_isolation(driver):
    """Return the highest level at which a lock may follow `enlist`. PostgreSQL's begin script takes a snapshot."""
    return "REPEATABLE READ" if driver.startswith("mysql") else "READ COMMITTED"


@contextlib.asynccontextmanager
async def enlister(url, driver, isolation):
    """Yield a function that enlists, and returns a function that runs SQL."""

    async def configure(conn):
        await conn.set_isolation_level(IsolationLevel[isolation.replace(" ", "_")])

    async def enlist_pool():
        conn = await synod.psycopg.async_enlist(pool)

        async def execute(sql):
            cursor = await conn.execute(sql)
            return cursor.description and (await cursor.fetchone())[0]

        return execute

    async def enlist_engine():
        db = await synod.sqlalchemy.async_enlist(engine)
        return lambda sql: (db.scalar if sql == COUNT else db.execute)(text(sql))

    if driver == "psycopg_pool":
        async with AsyncConnectionPool(url, min_size=3, configure=configure, open=False) as pool:
            synod.psycopg.register(pool)
            yield enlist_pool
    else:
        engine = create_async_engine(make_url(url).set(drivername=driver), isolation_level=isolation)
        synod.sqlalchemy.register(engine)
        yield enlist_engine
        await engine.dispose()


@pytest.mark.parametrize("driver", ["psycopg_pool", "postgresql+asyncpg", "mysql+aiomysql"])
@pytest.mark.parametrize("is_enlisted", [False, True])
@pytest.mark.parametrize("is_lock_first", [False, True])
def test_gather_opens_one_account(server, driver, is_enlisted, is_lock_first):
    url, proxy, balances = server
    client = synod.AsyncClient(proxy.address)
    isolation = highest_isolation(driver) if is_enlisted and is_lock_first else "REPEATABLE READ"

    async def second_run(enlist):
        async def count():
            return await (await enlist())(COUNT) if execute is None else await execute(COUNT)

        async with client.transaction() as txn:
            execute = await enlist() if is_enlisted else None
            work = [txn.lock("billing"), synod.share(count())]
            results = await asyncio.gather(*(work if is_lock_first else reversed(work)), return_exceptions=True)
            if error := next((each for each in results if isinstance(each, Exception)), None):
                raise error
            if results[is_lock_first] == 1:
                await (await enlist())(OPEN_ACCOUNT)

    async def main():
        async with enlister(url, driver, isolation) as enlist:
            async with client.transaction() as txn:
                await txn.lock("billing")
                await (await enlist())(OPEN_ACCOUNT)
                with synod.outside():
                    second = asyncio.create_task(second_run(enlist))
                await asyncio.sleep(HEAD_START)
            with contextlib.nullcontext() if is_lock_first else contextlib.suppress(synod.AbortedError):
                await second

    asyncio.run(main())
    assert balances() == [100, 5]


@pytest.mark.parametrize("driver", ["postgresql+psycopg", "mysql+pymysql"])
def test_thread_waits_for_the_lock(server, driver):
    url, proxy, balances = server
    client, is_requested = synod.Client(proxy.address), threading.Event()
    engine = create_engine(make_url(url).set(drivername=driver), isolation_level=highest_isolation(driver))
    synod.sqlalchemy.register(engine)

    @client.transactional
    def second_run():
        db = synod.sqlalchemy.enlist(engine)
        proxy.on_request["lock"] = lambda _: is_requested.set()
        locked = executor.submit(synod.share(synod.Transaction.current().lock), "billing")
        is_requested.wait()
        count = db.scalar(text(COUNT))
        locked.result()
        if count == 1:
            db.execute(text(OPEN_ACCOUNT))

    with ThreadPoolExecutor() as executor, contextlib.closing(client):
        with client.transaction() as txn:
            txn.lock("billing")
            synod.sqlalchemy.enlist(engine).execute(text(OPEN_ACCOUNT))
            with synod.outside():
                second = executor.submit(second_run)
            is_requested.wait()
            time.sleep(HEAD_START)
        second.result()
    engine.dispose()
    assert balances() == [100, 5]
