"""All tests share one `synod dev --postgres`. Those for MySQL and MariaDB need `MYSQL_URL`, and share a second."""

import asyncio
import contextlib
import os
import shutil
import sysconfig
import time
import uuid
from unittest import mock

import psycopg
import pytest
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from sqlalchemy import NullPool, create_engine, make_url, text
from support import IS_MYSQL, AgentProxy, registered_engine

import synod.psycopg
from synod.testing import dev_agent

STARTUP_TIMEOUT = 120

pytest.register_assert_rewrite("mode_cases")


def pytest_configure():
    name = os.environ.get("SYNOD_BINARY", "synod")
    binary = shutil.which(name)
    if binary is None:
        raise pytest.UsageError(f"cannot find `{name}`; install it, or set SYNOD_BINARY to its path")
    # Some tests run it in another directory.
    os.environ["SYNOD_BINARY"] = os.path.abspath(binary)
    # The tests must never reach the contributor's own database.
    os.environ.pop("DATABASE_URL", None)
    # Some tests queue dozens of transactions for a small pool, which can take longer than the default of 5 s.
    os.environ["SYNOD_LOCK_TIMEOUT_MS"] = "120000"
    # Finds `synod-workers` and `uvicorn` in a virtual environment that has not been activated.
    os.environ["PATH"] = sysconfig.get_path("scripts") + os.pathsep + os.environ["PATH"]


def pytest_collection_modifyitems(items):
    """Leave Django's tests for the other engine to the other process; see `test_django_mysql.py`."""
    other_engine = "postgres_only" if IS_MYSQL else "mysql_only"
    items[:] = [item for item in items if not item.get_closest_marker(other_engine)]


@contextlib.contextmanager
def ready_agent(*databases):
    """Run `synod dev`, and wait until its agent has a coordinator. Yield its variables instead of setting them."""
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ):
            wait_for_coordinator(stack.enter_context(dev_agent(*databases)))
            variables = dict(os.environ)
        yield variables


def wait_for_coordinator(address):
    ends_at = time.monotonic() + STARTUP_TIMEOUT
    with contextlib.closing(synod.Client(address)) as client:
        while True:
            try:
                with client.transaction():
                    return
            except synod.RetryableError:
                if time.monotonic() > ends_at:
                    raise


@pytest.fixture(scope="session")
def postgres_variables():
    with ready_agent() as variables:
        yield variables


@pytest.fixture(scope="session")
def mysql_server_url():
    return os.environ.get("MYSQL_URL") or pytest.skip("set MYSQL_URL to test with MySQL or MariaDB")


@pytest.fixture(scope="session")
def mysql_url(mysql_server_url):
    """Create a temporary database on that server."""
    name = f"synod_test_{uuid.uuid4().hex}"
    url = make_url(mysql_server_url)
    with create_engine(url.set(drivername="mysql+pymysql"), poolclass=NullPool).connect() as conn:
        conn.execute(text(f"CREATE DATABASE {name}"))
        yield url.set(database=name).render_as_string(hide_password=False)
        conn.execute(text(f"DROP DATABASE {name}"))


@pytest.fixture(scope="session")
def mysql_agent(mysql_url):
    with ready_agent(mysql_url) as variables:
        yield variables["SYNOD_AGENT"]


@pytest.fixture(scope="session")
def synod_database_url(request):
    fixture = request.getfixturevalue
    return fixture("mysql_url") if IS_MYSQL else fixture("postgres_variables")["DATABASE_URL"]


@pytest.fixture(scope="session")
def synod_agent(request):
    fixture = request.getfixturevalue
    address = fixture("mysql_agent") if IS_MYSQL else fixture("postgres_variables")["SYNOD_AGENT"]
    os.environ["SYNOD_AGENT"] = address
    return address


@pytest.fixture
def empty_database_url(postgres_variables):
    """Create a database that no agent has used."""
    name = f"test_{uuid.uuid4().hex}"
    url = postgres_variables["DATABASE_URL"]
    with psycopg.connect(url, autocommit=True) as conn:
        conn.execute(f"CREATE DATABASE {name}")
    return f"{url.rpartition('/')[0]}/{name}"


@pytest.fixture(autouse=True)
def forget_misplaced_marks():
    """A misplaced `join` would fail the startup of every later application in this process."""
    yield
    synod._marks._unrouted.clear()


@pytest.fixture
def proxy(synod_agent):
    with AgentProxy(synod_agent) as proxy:
        yield proxy


@pytest.fixture
def client(synod_agent):
    with contextlib.closing(synod.Client()) as client:
        yield client


@pytest.fixture
def balances(synod_agent, synod_database_url):
    """Create one account with a balance of 100. The fixture is a function that returns all committed balances."""
    yield from (mysql_balances if IS_MYSQL else postgres_balances)(synod_database_url)


def mysql_balances(url):
    url = make_url(url).set(drivername="mysql+pymysql")
    with create_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as conn:
        conn.execute(text("DROP TABLE IF EXISTS accounts"))
        conn.execute(text("CREATE TABLE accounts (id INT AUTO_INCREMENT PRIMARY KEY, balance INT)"))
        conn.execute(text("INSERT INTO accounts (balance) VALUES (100)"))
        # This waits for the outcome of any branch that has written.
        yield lambda: conn.scalars(text("SELECT balance FROM accounts ORDER BY id FOR UPDATE")).all()


def postgres_balances(url):
    with psycopg.connect(url, autocommit=True) as conn:
        conn.execute("DROP TABLE IF EXISTS accounts")
        conn.execute("CREATE TABLE accounts (id SERIAL PRIMARY KEY, balance INT, version INT DEFAULT 0)")
        conn.execute("INSERT INTO accounts (balance) VALUES (100)")

        def read():
            with conn.transaction():
                # This waits for the outcome of any branch that has written.
                conn.execute("SET LOCAL lock_timeout = '60s'; LOCK accounts IN SHARE MODE")
                return [balance for (balance,) in conn.execute("SELECT balance FROM accounts ORDER BY id")]

        yield read


@pytest.fixture
def functions(synod_database_url, balances):
    """Create a function that writes, and one that only reads although it is not declared so."""
    with psycopg.connect(synod_database_url, autocommit=True) as conn:
        for name, body in [
            ("debit", "UPDATE accounts SET balance = balance - $1 WHERE id = 1 RETURNING balance"),
            ("balance_of", "SELECT balance FROM accounts WHERE id = $1"),
        ]:
            conn.execute(f"CREATE OR REPLACE FUNCTION {name}(int) RETURNS TABLE (balance int) AS '{body}' LANGUAGE sql")


@pytest.fixture
def mysql_functions(mysql_url):
    """Like `functions`, with `charge`, which calls `debit`. The declarations are not enforced. Yield the balances."""
    url = make_url(mysql_url).set(drivername="mysql+pymysql")
    with create_engine(url, poolclass=NullPool).connect() as conn:
        for name, body in [
            ("debit", "BEGIN UPDATE accounts SET balance = balance - n; RETURN 1; END"),
            ("charge", "RETURN debit(n)"),
            ("balance_of", "BEGIN DECLARE b INT; SELECT balance INTO b FROM accounts WHERE id = n; RETURN (b); END"),
        ]:
            conn.execute(text(f"DROP FUNCTION IF EXISTS {name}"))
            conn.execute(text(f"CREATE FUNCTION {name}(n INT) RETURNS INT READS SQL DATA {body}"))
    yield from mysql_balances(mysql_url)


@pytest.fixture
def engine(synod_database_url):
    engine = registered_engine(synod_database_url)
    yield engine
    engine.dispose()


@pytest.fixture
def pool(synod_database_url):
    with ConnectionPool(synod_database_url, min_size=3, kwargs={"autocommit": True}, open=False) as pool:
        synod.psycopg.register(pool)
        yield pool


@pytest.fixture
def run_async(synod_agent, synod_database_url):
    """Return a function that runs `main(client, pool)` in an event loop."""

    async def with_pool(main):
        async with AsyncConnectionPool(synod_database_url, min_size=3, open=False) as pool:
            synod.psycopg.register(pool)
            return await main(synod.AsyncClient(), pool)

    return lambda main: asyncio.run(with_pool(main))
