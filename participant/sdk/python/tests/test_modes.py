"""The test mode. Django's cases are in `test_django.py` and `test_django_project.py`."""

import asyncio
import contextlib
import subprocess
import sys
from unittest import mock

import fastapi
import flask
import flask_sqlalchemy
import mode_cases
import opentelemetry.propagate  # noqa: F401
import psycopg
import pytest
from fastapi.testclient import TestClient
from opentelemetry import trace
from sqlalchemy import StaticPool, create_engine, event, select, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, sessionmaker
from support import Abort, Account, Base, wsgi_client

import synod.fastapi
import synod.flask
import synod.flask_sqlalchemy
import synod.psycopg
from synod.sqlalchemy import async_enlist, async_publish, enlist, publish, publish_many, register
from synod.testing import TestMode, dev_agent

BALANCES = select(Account.balance).order_by(Account.id)


@pytest.fixture
def mode():
    with TestMode() as mode:
        yield mode


def create_sqlite(url="sqlite://", **options):
    engine = create_engine(url, connect_args={"check_same_thread": False}, **options)
    Base.metadata.create_all(engine)
    with Session(engine) as session, session.begin():
        session.add(Account(balance=100))
    return engine


@pytest.fixture
def sqlite():
    engine = create_sqlite(poolclass=StaticPool)
    register(engine)
    yield engine
    engine.dispose()


def balances_of(bind):
    with Session(bind) as session:
        return session.scalars(BALANCES).all()


class PsycopgStore:
    def __init__(self, pool, connection, balances):
        self._pool = pool
        self._connection = connection
        self.balances = balances

    def open_account(self, balance):
        synod.psycopg.enlist(self._pool).execute("INSERT INTO accounts (balance) VALUES (%s)", [balance])

    def execute(self, sql):
        synod.psycopg.enlist(self._pool).execute(sql)

    def ignore_failed_statement(self):
        with contextlib.suppress(psycopg.IntegrityError):
            synod.psycopg.enlist(self._pool).execute("INSERT INTO accounts (id) VALUES (1)")

    def write_unenlisted(self):
        self._pool.getconn()

    def publish(self, topic, body):
        synod.psycopg.publish(synod.psycopg.enlist(self._pool), topic, body, key="one")

    def publish_many(self, messages):
        synod.psycopg.publish_many(synod.psycopg.enlist(self._pool), messages)

    def savepoint(self):
        return synod.psycopg.enlist(self._pool).transaction()

    @contextlib.contextmanager
    def local_transaction(self):
        with self._connection() as conn, conn.transaction():
            yield lambda topic, body: synod.psycopg.publish(conn, topic, body, key="one")


class TestPsycopg(mode_cases.Cases):
    @pytest.fixture
    def store(self, level, pool, balances, synod_database_url):
        if not level.has_test_transaction:
            yield PsycopgStore(pool, pool.connection, balances)
            return
        with contextlib.closing(psycopg.connect(synod_database_url)) as conn:
            level.mode.redirect(pool, to=conn)
            query = "SELECT balance FROM accounts ORDER BY id"
            yield PsycopgStore(pool, pool.connection, lambda: [b for (b,) in conn.execute(query)])
        assert balances() == [100]


class SqlAlchemyStore:
    def __init__(self, engine, own_bind, balances):
        self._engine = engine
        self._own_bind = own_bind
        self.balances = balances

    def open_account(self, balance):
        session = enlist(self._engine)
        session.add(Account(balance=balance))
        session.commit()

    def execute(self, sql):
        enlist(self._engine).execute(text(sql))

    def ignore_failed_statement(self):
        session = enlist(self._engine)
        session.add(Account(id=1, balance=0))
        with contextlib.suppress(IntegrityError):
            session.flush()

    def write_unenlisted(self):
        self._engine.connect()

    def publish(self, topic, body):
        publish(enlist(self._engine), topic, body, key="one")

    def publish_many(self, messages):
        publish_many(enlist(self._engine), messages)

    def savepoint(self):
        return enlist(self._engine).begin_nested()

    @contextlib.contextmanager
    def local_transaction(self):
        with Session(self._own_bind, join_transaction_mode="create_savepoint") as session, session.begin():
            yield lambda topic, body: publish(session, topic, body, key="one")


@contextlib.contextmanager
def sqlalchemy_store(level, engine, balances):
    if not level.has_test_transaction:
        yield SqlAlchemyStore(engine, engine, balances)
        return
    with engine.connect() as connection:
        level.mode.redirect(engine, to=connection)
        yield SqlAlchemyStore(engine, connection, lambda: balances_of(connection))
    assert balances() == [100]


class TestSqlAlchemy(mode_cases.Cases):
    @pytest.fixture
    def store(self, level, engine, balances):
        with sqlalchemy_store(level, engine, balances) as store:
            yield store


class TestSqlite(mode_cases.Cases):
    @pytest.fixture(params=[False, True], ids=["test mode", "test's transaction"])
    def level(self, request, mode):
        return mode_cases.NoAgent(mode, has_test_transaction=request.param)

    @pytest.fixture(params=["default", "explicit BEGIN"])
    def store(self, request, level, sqlite):
        if request.param == "explicit BEGIN":
            # This is how SQLAlchemy's documentation makes savepoints work.
            with sqlite.connect() as connection:
                connection.connection.dbapi_connection.isolation_level = None
            event.listen(sqlite, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
        with sqlalchemy_store(level, sqlite, lambda: balances_of(sqlite)) as store:
            yield store


def test_sqlite_is_rejected_outside_the_test_mode(client, sqlite):
    with pytest.raises(synod.UsageError, match=r"SQLite.*TestMode"), client.transaction():
        enlist(sqlite)
    with Session(sqlite) as session, pytest.raises(synod.UsageError, match=r"SQLite.*TestMode"):
        publish(session, "topic", "body")


def test_next_commit_can_abort_or_be_in_doubt(mode, sqlite):
    client = synod.Client()
    open_account = client.transactional(lambda balance: enlist(sqlite).add(Account(balance=balance)))
    mode.abort_next_commit()
    with pytest.raises(synod.RetryableError):
        open_account(1)
    for balance, commits in [(2, True), (3, False)]:
        mode.leave_next_commit_in_doubt(commits=commits)
        with pytest.raises(synod.InDoubtError) as raised:
            open_account(balance)
        assert client.resolve(raised.value.gtid) is commits
    open_account(4)
    assert balances_of(sqlite) == [100, 2, 4]


def test_only_an_initiator_takes_the_fault_of_the_next_commit(mode):
    client = synod.Client()
    app = flask.Flask(__name__)
    app.wsgi_app = synod.flask.SynodMiddleware(app)
    routes = ["required", "read_only", "optional"]
    for route in routes:
        app.get(f"/{route}", endpoint=route)(client.join(mode=route)(lambda: ""))
    mode.abort_next_commit()
    statuses = [app.test_client().get(f"/{route}").status_code for route in routes[:2]]
    with pytest.raises(synod.RetryableError, match="the test has made"), wsgi_client(app) as http, client.transaction():
        statuses += [http.get(f"/{route}").status_code for route in routes]
    mode.abort_next_commit()
    statuses.append(app.test_client().get("/optional").status_code)
    assert statuses == [200, 200, 200, 200, 200, 503]


def test_failed_consumer_raises_in_the_test_and_is_rolled_back(mode, sqlite):
    client = synod.Client()

    @client.consumer("opened")
    def consume(message):
        enlist(sqlite).add(Account(balance=message.json()["balance"]))
        publish(enlist(sqlite), "welcomed", message.key, headers=message.headers)
        if message.key == b"bad":
            raise Abort

    with pytest.raises(Abort):
        mode.consume(client, "opened", {"balance": 1}, key="bad")
    mode.consume(client, "opened", {"balance": 2}, key="good")
    assert balances_of(sqlite) == [100, 2]
    [message] = mode.published("welcomed")
    assert (message.body, message.headers) == (b"good", {"content-type": "application/json"})


def test_transactional_handler_whose_commit_aborts_is_rolled_back_and_not_repeated(mode, sqlite):
    client = synod.Client()
    client.consumer("opened", transactional=True)(lambda message: enlist(sqlite).add(Account(balance=message.json())))
    mode.abort_next_commit()
    with pytest.raises(synod.RetryableError):
        mode.consume(client, "opened", 1)
    mode.consume(client, "opened", 2)
    assert balances_of(sqlite) == [100, 2]


@pytest.mark.parametrize("action", ["transaction", "step", "lock"])
def test_plain_handler_that_needs_a_transaction_is_told_the_option(mode, action):
    client = synod.Client()
    step = client.step("pay")(print)
    step.on_cancel(print)
    actions = {
        "transaction": client.transactional(print),
        "step": lambda: step(1),
        "lock": lambda: synod.Transaction.current().lock("one"),
    }
    client.consumer("opened")(lambda message: actions[action]())
    with pytest.raises(synod.UsageError, match="`transactional=True`"):
        mode.consume(client, "opened")


def test_real_transaction_is_refused(mode):
    app = flask.Flask(__name__)
    app.wsgi_app = synod.flask.SynodMiddleware(app)
    app.post("/")(synod.Client().join(lambda: pytest.fail("the view has run")))
    response = app.test_client().post("/", headers={"synod-context-bin": "AAAA"})
    assert (response.status_code, "test mode" in response.text) == (400, True)
    with pytest.raises(synod.UsageError, match="TestMode is on"), dev_agent():
        pass


def test_production_code_cannot_reach_the_test_mode():
    script = (
        "import sys, synod.django, synod.fastapi, synod.flask_sqlalchemy, synod.psycopg\n"
        "assert not {'synod.testing', 'synod._test_mode', 'synod._test_agent'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_scope_runs_in_the_session_of_a_test_with_its_own_database(mode):
    production = create_engine("postgresql+psycopg://127.0.0.1:1/shop")
    register(production)
    client = synod.Client()
    routes = fastapi.APIRouter(route_class=synod.fastapi.SynodRoute)

    @routes.post("/{status}")
    @client.join
    def debit(status: int, session=fastapi.Depends(lambda: enlist(production))):  # noqa: B008
        session.scalars(select(Account).where(Account.id == 2)).one().balance -= 1
        session.commit()
        return fastapi.Response(status_code=status)

    app = fastapi.FastAPI()
    app.add_middleware(synod.fastapi.SynodMiddleware)
    app.include_router(routes)
    engine = create_sqlite(poolclass=StaticPool)
    with Session(engine) as session, TestClient(app) as http:
        session.begin()
        mode.redirect(production, to=session)
        account = Account(balance=10)
        session.add(account)
        assert [http.post(f"/{status}").status_code for status in (200, 409, 200)] == [200, 409, 200]
        assert account.balance == 8
    assert balances_of(engine) == [100]


@pytest.mark.parametrize(
    ("of_test", "of_application"),
    [("connection", "begin_nested"), ("begin", "begin_nested"), ("begin_nested", "begin_nested"), ("close", "begin")],
)
def test_applications_transaction_on_the_session_of_the_test_is_rejected(mode, engine, of_test, of_application):
    work = synod.Client().transactional(lambda: enlist(engine).execute(text("SELECT 1")).close())
    with engine.connect() as connection, connection.begin(), Session(connection) as session:
        getattr(session, of_test)()
        mode.redirect(engine, to=session)
        with getattr(session, of_application)(), pytest.raises(synod.UsageError, match="opened inside"):
            work()
        work()


def test_scope_in_outside_opens_on_the_connection_of_the_test(mode, sqlite):
    client = synod.Client()
    open_account = client.transactional(lambda balance: enlist(sqlite).add(Account(balance=balance)))
    with sqlite.connect() as connection:
        mode.redirect(sqlite, to=connection)
        with client.transaction():
            open_account(1)
            with synod.outside():
                open_account(2)
        assert sorted(balances_of(connection)) == [1, 2, 100]


def test_engine_of_the_test_gets_the_guards(mode):
    production = create_engine("postgresql+psycopg://127.0.0.1:1/shop")
    register(production)
    engine = create_sqlite(poolclass=StaticPool)
    with pytest.raises(synod.UsageError, match="cannot redirect this sessionmaker"):
        mode.redirect(sessionmaker(production), to=engine)
    with Session(engine) as session:
        mode.redirect(production, to=session)
        with pytest.raises(synod.UsageError, match="without being enlisted"), synod.Client().transaction():
            session.add(Account(balance=1))
        with synod.Client().transaction():
            publish(enlist(sessionmaker(engine)), "opened", "", key=7)
        assert [message.key for message in mode.published()] == [b"7"]


def test_scopes_on_one_connection_must_be_nested(mode, sqlite):
    client = synod.Client()
    open_account = client.transactional(lambda balance: enlist(sqlite).add(Account(balance=balance)))
    with client.transaction():
        open_account(1)
        with synod.outside():
            open_account(2)
    assert balances_of(sqlite) == [100, 1, 2]

    async def overlap():
        engine = create_async_engine("sqlite+aiosqlite://")
        register(engine)
        events = [asyncio.Event() for _ in range(3)]

        @synod.AsyncClient().transactional
        async def enlist_and_wait(number):
            await async_enlist(engine)
            events[number].set()
            await events[number + 1].wait()

        first = asyncio.create_task(enlist_and_wait(0))
        first.add_done_callback(lambda _: events[2].set())
        await events[0].wait()
        errors = await asyncio.gather(first, enlist_and_wait(1), return_exceptions=True)
        await engine.dispose()
        return errors

    assert ["overlapped" in str(error) for error in asyncio.run(overlap())] == [True, True]


def test_scope_that_writes_inside_the_savepoint_of_a_later_scope_fails(mode):
    client = synod.AsyncClient()
    engine = create_async_engine("sqlite+aiosqlite://")
    register(engine)

    async def main():
        first_began, second_began, written = (asyncio.Event() for _ in range(3))

        @client.transactional
        async def write():
            session = await async_enlist(engine)
            first_began.set()
            await second_began.wait()
            await session.execute(text("CREATE TABLE lost (n INT)"))
            written.set()
            await asyncio.wait([second])

        @client.transactional
        async def abort():
            await first_began.wait()
            await async_enlist(engine)
            second_began.set()
            await written.wait()
            raise Abort

        second = asyncio.create_task(abort())
        errors = await asyncio.gather(write(), second, return_exceptions=True)
        await engine.dispose()
        return errors

    first_error, second_error = asyncio.run(main())
    assert "overlapped" in str(first_error)
    assert isinstance(second_error, Abort)


def test_message_of_a_failed_local_commit_is_undone(mode, engine, pool):
    violation = "CREATE TEMP TABLE once (n INT UNIQUE INITIALLY DEFERRED); INSERT INTO once VALUES (1), (1)"
    with pytest.raises(IntegrityError), engine.begin() as connection:
        publish(connection, "lost", "")
        connection.exec_driver_sql(violation)
    with pytest.raises(psycopg.IntegrityError), pool.connection() as conn, conn.transaction():
        synod.psycopg.publish(conn, "lost", "")
        conn.execute(violation)
    assert mode.published() == []


def test_work_cannot_end_the_transaction_of_the_test(mode, sqlite):
    with sqlite.connect() as connection:
        connection.execute(text("UPDATE accounts SET balance = 50"))
        sessions = sessionmaker(connection)
        with pytest.raises(synod.UsageError, match="ended the transaction"), synod.Client().transaction():
            session = enlist(sessions)
            session.rollback()
            session.execute(text("UPDATE accounts SET balance = 0"))
        assert balances_of(connection) == [50]


def test_async_scopes_messages_and_steps(mode):
    client = synod.AsyncClient()
    engine = create_async_engine("sqlite+aiosqlite://")
    register(engine)
    cancelled = []

    @client.step("pay")
    async def pay(step, amount):
        pass

    @pay.on_cancel
    async def refund(step, amount):
        cancelled.append(amount)

    @client.consumer("opened")
    async def consume(message):
        (await async_enlist(engine)).add(Account(balance=message.json() * 10))

    @client.transactional(deadline=1)
    async def open_account(balance, delay=0):
        session = await async_enlist(engine)
        session.add(Account(balance=balance))
        await async_publish(session, "opened", balance)
        await pay(balance)
        await asyncio.sleep(delay)

    async def main():
        async with AsyncSession(engine) as session, client.workers():
            await (await session.connection()).run_sync(Base.metadata.create_all)
            mode.redirect(engine, to=session)
            await open_account(1)
            with pytest.raises(synod.DeadlineExceededError):
                await open_account(2, delay=60)
            for message in mode.published():
                await mode.consume(client, message)
            await mode.finish_steps(client)
            assert (await session.scalars(BALANCES)).all() == [1, 10]
        await engine.dispose()

    asyncio.run(main())
    assert cancelled == [2]


def test_async_psycopg_undoes_messages(mode, run_async, balances):
    async def main(client, pool):
        for balance in (1, 2):
            with contextlib.suppress(Abort):
                async with client.transaction():
                    conn = await synod.psycopg.async_enlist(pool)
                    await conn.execute("INSERT INTO accounts (balance) VALUES (%s)", [balance])
                    await synod.psycopg.async_publish(conn, "opened", balance)
                    if balance == 2:
                        raise Abort
        conn = await pool.getconn()
        await synod.psycopg.async_publish(conn, "opened", 3)
        await conn.close()

    run_async(main)
    assert (balances(), [message.json() for message in mode.published()]) == ([100, 1], [1])


@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy"])
def test_mock_is_passed_through(mode, library):
    integration = getattr(synod, library)
    pool = mock.MagicMock()
    handle = pool.connection().__enter__() if library == "psycopg" else pool()
    integration.register(pool)
    client = synod.Client()

    @client.consumer("opened")
    def consume(message):
        assert integration.enlist(pool) is handle
        integration.publish(handle, "welcomed", message.body)
        if message.body == b"bad":
            raise Abort

    mode.consume(client, "opened", "good")
    with pytest.raises(Abort):
        mode.consume(client, "opened", "bad")
    assert [message.body for message in mode.published()] == [b"good"]


def test_flask_sqlalchemy_accepts_the_reads_of_a_test(mode):
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = flask_sqlalchemy.SQLAlchemy(app, metadata=Base.metadata)
    synod.flask_sqlalchemy.register(db, app)
    app.wsgi_app = synod.flask.SynodMiddleware(app)

    @app.before_request
    def load_user():
        if "user" in flask.request.args:
            db.session.get(Account, 2)

    @app.post("/<int:status>")
    @synod.Client().transactional
    def debit(status):
        db.session.get(Account, 1).balance -= 1
        db.session.commit()
        return "", status

    with app.app_context():
        db.create_all()
        account = Account(balance=10)
        db.session.add(account)
        db.session.commit()
        for status, balance in [(200, 9), (409, 9), (200, 8)]:
            assert (app.test_client().post(f"/{status}").status_code, account.balance) == (status, balance)
        db.session.commit()
        assert (app.test_client().post("/200?user").status_code, account.balance) == (500, 8)
        # A request without a scope leaves the test's transaction alone.
        account.balance = 0
        db.session.flush()
        app.test_client().get("/")
        db.session.rollback()
        assert account.balance == 8


def test_flask_sqlalchemy_rejects_the_applications_own_transaction(mode):
    app = flask.Flask(__name__)
    app.testing = True
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = flask_sqlalchemy.SQLAlchemy(app)
    synod.flask_sqlalchemy.register(db, app)

    @app.post("/<begin>")
    def open_scope_inside(begin):
        with getattr(db.session, begin)(), synod.Client().transaction():
            return ""

    with app.app_context():
        with pytest.raises(synod.UsageError, match="began a transaction before the scope"):
            open_scope_inside("begin")
        db.session.execute(text("SELECT 1"))
        with pytest.raises(synod.UsageError, match="began a transaction before the scope"):
            app.test_client().post("/begin_nested")


def test_batch_is_consumed_in_one_local_transaction(mode, sqlite):
    client = synod.Client()
    client.consumer("singles")(print)

    @client.batch_consumer("batches")
    def consume(messages):
        for message in messages:
            enlist(sqlite).add(Account(id=message.json(), balance=message.json()))
            enlist(sqlite).flush()

    def batch(topic, *bodies):
        return [synod.OutgoingMessage(topic, body) for body in bodies]

    mode.consume_batch(client, batch("batches", 2, 3))
    with pytest.raises(IntegrityError):
        mode.consume_batch(client, batch("batches", 4, 2))
    assert balances_of(sqlite) == [100, 2, 3]
    with pytest.raises(synod.UsageError, match="exactly one topic"):
        mode.consume_batch(client, [])
    with pytest.raises(synod.UsageError, match="one message at a time"):
        mode.consume_batch(client, batch("singles", 1, 2))


def test_batch_continues_only_a_trace_that_all_of_its_messages_share(mode, sqlite):
    client, trace_ids = synod.Client(), []

    @client.batch_consumer("traced")
    def consume(messages):
        enlist(sqlite)
        trace_ids.append(trace.get_current_span().get_span_context().trace_id)

    def message(trace_id):
        return synod.OutgoingMessage("traced", "", headers={"traceparent": f"00-{trace_id:032x}-{1:016x}-01"})

    mode.consume_batch(client, [message(7), message(7)])
    mode.consume_batch(client, [message(7), message(8)])
    assert trace_ids == [7, trace.INVALID_TRACE_ID]
