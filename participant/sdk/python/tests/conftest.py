"""`SERVER_URL` names a PostgreSQL server that can prepare, and `MYSQL_URL` a MariaDB or MySQL database."""

import contextlib
import os
import uuid

import psycopg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import NullPool, create_engine, make_url, text
from support import IS_MYSQL, AgentProxy, registered_engine

import synod.psycopg


class CommitDeclinedError(Exception):
    """On a busy machine, the agent can take over the commit that a test wanted to observe. That test runs again."""


def pytest_itemcollected(item):
    if {"proxy", "service"} & set(item.fixturenames):
        item.add_marker(pytest.mark.flaky(reruns=20, only_rerun=CommitDeclinedError.__name__))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    proxy = item.funcargs["service"].proxy if "service" in item.funcargs else item.funcargs.get("proxy")
    try:
        yield
        assert not (proxy and proxy.has_missed_reply)
    except (Exception, pytest.fail.Exception) as error:
        if proxy and proxy.has_declined:
            raise CommitDeclinedError from error
        raise


def create_database() -> str:
    name = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(f"{os.environ['SERVER_URL']}/postgres", autocommit=True) as conn:
        conn.execute(f"CREATE DATABASE {name}")
    return f"{os.environ['SERVER_URL']}/{name}"


@pytest.fixture(scope="session")
def synod_database_url() -> str:
    return os.environ["MYSQL_URL"] if IS_MYSQL else create_database()


@pytest.fixture
def empty_database_url() -> str:
    return create_database()


@pytest.fixture(autouse=True)
def forget_misplaced_marks():
    """A misplaced `join` would fail the startup of every later application in this process."""
    yield
    synod._marks._unrouted.clear()


@pytest.fixture(autouse=True)
def phases(request, monkeypatch):
    """Make a single branch prepare too, unless the test is marked with `in_one_phase` or `in_both_ways`."""

    async def decline(scope):
        pass

    count = getattr(request, "param", 2)
    if count == 2:
        monkeypatch.setattr("synod._scope.Scope._request_one_phase", decline)
    return count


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
def engine(synod_database_url):
    engine = registered_engine(synod_database_url)
    yield engine
    engine.dispose()


@pytest.fixture
def pool(synod_database_url):
    with ConnectionPool(synod_database_url, min_size=3, kwargs={"autocommit": True}, open=False) as pool:
        synod.psycopg.register(pool)
        yield pool
