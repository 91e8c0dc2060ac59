import asyncio
import os
import signal
import subprocess
import sys

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from alembic.operations import Operations
from fastapi import FastAPI
from psycopg import IsolationLevel
from psycopg_pool import AsyncConnectionPool
from sqlalchemy import Column, Integer, MetaData, Table, event, text
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker
from support import django_database, registered_engine, wait_until

import synod
from synod import asgi
from synod.integration import wait_for_hooks
from synod.psycopg import async_publish, register
from synod.sqlalchemy import async_enlist, enlist
from synod.testing import dev_agent
from synod.wsgi import SynodMiddleware


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    quantity: Mapped[int]


def wait_for_phase_two(conn):
    wait_until(lambda: conn.scalar(text("SELECT count(*) FROM pg_prepared_xacts")) == 0)


@pytest.mark.filterwarnings("error::sqlalchemy.exc.SAWarning")
@pytest.mark.parametrize("is_prepared", [False, True])
def test_second_call_writes_the_same_objects_again(synod_agent, synod_database_url, is_prepared):
    engine, attempts = registered_engine(synod_database_url), []
    Base.metadata.drop_all(engine)
    Base.metadata.create_all(engine)
    new, changed, deleted = (Order(id=id, quantity=0) for id in (1, 2, 3))
    with Session(engine, expire_on_commit=False) as db, db.begin():
        db.add_all([changed, deleted])

    @synod.Client().transactional
    def work():
        db = enlist(engine)
        db.add_all([new, changed])
        changed.quantity = 5
        db.delete(deleted)
        db.flush()
        attempts.append(1)
        if len(attempts) == 1 and not is_prepared:
            raise synod.RetryableError("a conflict")
        elif len(attempts) == 1:
            with synod.Transaction.current().call("POST", "http://a/") as call:
                call.complete(503, {})

    with pytest.raises(synod.RetryableError):
        work()
    work()
    with engine.connect() as conn:
        wait_for_phase_two(conn)
        assert conn.execute(text("SELECT * FROM orders ORDER BY id")).all() == [(1, 0), (2, 5)]
    assert (len(attempts), changed.quantity) == (2, 5)


def test_session_that_routes_elsewhere_is_rejected(synod_agent, synod_database_url):
    engine = registered_engine(synod_database_url)

    class Routing(Session):
        def get_bind(self, *args, **kwargs):
            return engine

    with pytest.raises(synod.UsageError, match="get_bind"):
        synod.Client().transactional(enlist)(sessionmaker(engine, class_=Routing))


def test_unsupported_sessions_are_named(synod_agent, synod_database_url):
    engine = registered_engine(synod_database_url)
    for bind, name in [
        (scoped_session(sessionmaker(engine)), "scoped_session"),
        (engine.execution_options(isolation_level="AUTOCOMMIT"), "AUTOCOMMIT"),
    ]:
        with pytest.raises(synod.UsageError, match=name):
            synod.Client().transactional(enlist)(bind)


def test_psycopg_connection_rejects_settings(client, pool):
    with client.transaction():
        conn = synod.psycopg.enlist(pool)
        with pytest.raises(synod.UsageError, match="isolation_level"):
            conn.isolation_level = IsolationLevel.SERIALIZABLE


def test_alembic_migrates_before_and_after_the_agents_first_start(empty_database_url):
    metadata = MetaData()

    def migrate(name):
        Table(name, metadata, Column("id", Integer, primary_key=True))
        with registered_engine(empty_database_url).begin() as conn:
            context = MigrationContext.configure(conn)
            assert [(change, table.name) for change, table in compare_metadata(context, metadata)] == [
                ("add_table", name)
            ]
            Operations(context).create_table(name, Column("id", Integer, primary_key=True))

    migrate("before")
    with dev_agent(empty_database_url):
        migrate("after")


def test_django_migrates_before_and_after_the_agents_first_start(empty_database_url, tmp_path):
    database = django_database(empty_database_url)
    apps = ["django.contrib.contenttypes", "django.contrib.auth"]
    (tmp_path / "settings.py").write_text(f"SECRET_KEY='x'\nINSTALLED_APPS={apps}\nDATABASES={{'default':{database}}}")
    environment = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}

    def django(*arguments):
        command = [sys.executable, "-m", "django", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)

    django("migrate", "contenttypes")
    with dev_agent(empty_database_url):
        django("migrate")
        assert "synod" not in django("inspectdb").lower()
        enlisting = (
            "import synod, synod.django; from django.db.transaction import atomic\n"
            "from django.db import connection; synod.django.register()\n"
            "try: atomic(synod.Client().transactional(connection.cursor))()\n"
            "except synod.UsageError as error: print(error)"
        )
        assert "use TransactionTestCase" in django("shell", "-c", enlisting)


def test_session_in_an_outer_transaction_names_the_remedy(synod_agent, synod_database_url):
    with (
        registered_engine(synod_database_url).connect() as outer,
        pytest.raises(synod.UsageError, match=r"bind it to the engine.*TestMode"),
    ):
        synod.Client().transactional(enlist)(sessionmaker(outer))


def test_savepoint_is_undone_and_fires_no_hook(synod_agent, synod_database_url):
    engine, events = registered_engine(synod_database_url), []
    factory = sessionmaker(engine)
    event.listen(factory, "after_commit", lambda _: events.append("committed"))
    with synod.Client().transaction():
        db = enlist(factory)
        db.execute(text("CREATE TABLE numbers (n INT UNIQUE); INSERT INTO numbers VALUES (1)"))
        with pytest.raises(Exception, match="duplicate key"), db.begin_nested():
            db.execute(text("INSERT INTO numbers VALUES (2), (1)"))
        with db.begin_nested():
            db.execute(text("INSERT INTO numbers VALUES (3)"))
        events.append("worked")
    with engine.connect() as conn:
        wait_for_phase_two(conn)
        assert conn.scalars(text("SELECT n FROM numbers ORDER BY n")).all() == [1, 3]
    assert events == ["worked", "committed"]


def test_callee_whose_vote_is_lost_runs_no_after_commit_hook(synod_agent, synod_database_url):
    client, statuses, ran = synod.Client(), [], []

    def view(environ, start_response):
        client.join(lambda: event.listen(enlist(registered_engine(synod_database_url)), "after_commit", ran.append))()
        start_response("200 OK", [])
        return [b""]

    app = SynodMiddleware(view, joins=["POST /"])
    with pytest.raises(synod.AbortedError), client.transaction() as txn, txn.call("POST", "http://a/") as call:
        environ = {"REQUEST_METHOD": "POST", "HTTP_SYNOD_CONTEXT_BIN": call.headers["synod-context-bin"]}
        app(environ, lambda status, _: statuses.append(status))
    wait_for_hooks()
    assert (statuses, ran) == (["200 OK"], [])


def test_exception_in_an_asgi_view_reaches_the_server_and_the_vote_the_caller(synod_agent):
    async def main():
        client, app, sent = synod.AsyncClient(), FastAPI(), []
        app.add_middleware(asgi.SynodMiddleware, joins=["POST /"])

        @app.post("/")
        @client.join
        async def view():
            raise KeyError("bolt")

        async def send(message):
            sent.append(message)

        with pytest.raises(synod.AbortedError):
            async with client.transaction() as txn, txn.call("POST", "http://a/") as call:
                headers = [(name.encode(), value.encode()) for name, value in call.headers.items()]
                scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": headers}
                with pytest.raises(KeyError):
                    await app(scope, None, send)
        return [(one["status"], b"synod-votes-bin" in dict(one["headers"])) for one in sent if "status" in one]

    assert asyncio.run(main()) == [(500, True)]


def test_consumer_survives_its_handlers_mistakes(synod_agent, synod_database_url, caplog):
    client, handled = synod.AsyncClient(), asyncio.Event()
    pool = AsyncConnectionPool(synod_database_url, min_size=2, open=False)
    register(pool)

    @client.consumer("mistakes", concurrency=1)
    async def consume(message):
        if message.attempt == 1:
            raise asyncio.CancelledError
        if message.attempt > 2:
            await synod.psycopg.async_enlist(pool)
            handled.set()

    async def main():
        async with asyncio.timeout(60), pool, client.workers():
            async with pool.connection() as conn:
                await async_publish(conn, "mistakes", b"")
            await handled.wait()

    asyncio.run(main())
    assert "must enlist its database" in caplog.text


@pytest.mark.parametrize("work_seconds", [0, 60])
def test_deadline_holds_while_the_database_is_paused(synod_agent, synod_database_url, work_seconds):
    async def main():
        engine = registered_engine(synod_database_url, "postgresql+asyncpg")
        async with engine.connect() as conn:
            pid = await conn.scalar(text("SELECT pg_backend_pid()"))

        @synod.AsyncClient().transactional(deadline=2)
        async def work():
            await async_enlist(engine)
            os.kill(pid, signal.SIGSTOP)
            await asyncio.sleep(work_seconds)

        running = asyncio.create_task(work())
        done, _ = await asyncio.wait([running], timeout=30)
        os.kill(pid, signal.SIGCONT)
        assert done
        assert isinstance(running.exception(), synod.DeadlineExceededError)

    asyncio.run(main())
