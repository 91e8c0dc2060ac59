"""The scripts on the application's connection, with each of SQLAlchemy's drivers."""

import asyncio
import contextlib

import pytest
from sqlalchemy import create_engine, event, inspect, make_url, select, text
from sqlalchemy.exc import IntegrityError, ResourceClosedError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.util import greenlet_spawn
from support import FAILING, Abort, AgentProxy, wait_until

import synod
from synod.sqlalchemy import async_enlist, enlist, register

POSTGRES = ["postgresql+psycopg", "postgresql+psycopg_async", "postgresql+asyncpg"]
MYSQL = ["mysql+pymysql", "mysql+aiomysql"]


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    id: Mapped[int] = mapped_column(primary_key=True)


class Service:
    """Gives blocking and async engines the same interface. Its pool has room for one branch."""

    def __init__(self, url, proxy, runner):
        self.is_async = url.get_dialect().is_async
        self.is_postgres = url.get_backend_name() == "postgresql"
        create = create_async_engine if self.is_async else create_engine
        self.bind = create(url, pool_size=2, max_overflow=0, isolation_level="REPEATABLE READ")
        self.engine = self.bind.sync_engine if self.is_async else self.bind
        register(self.bind)
        self.client = (synod.AsyncClient if self.is_async else synod.Client)(proxy.address)
        self.proxy = proxy
        self.runner = runner
        self.item = Item(id=1)
        self.hook_count = 0

    def call(self, function, *args):
        return self.runner.run(greenlet_spawn(function, *args)) if self.is_async else function(*args)

    def transact(self, work):
        async def transact_async():
            async with self.client.transaction() as txn:
                await (await async_enlist(self.bind)).run_sync(work)
            return txn

        if self.is_async:
            return self.runner.run(transact_async())
        with self.client.transaction() as txn:
            work(enlist(self.bind))
        return txn

    def save(self, db):
        def on_commit(_):
            self.hook_count += 1

        db.add(self.item)
        event.listen(db, "after_commit", on_commit)

    def query(self, sql):
        """Run a statement in a local transaction, and roll that back."""

        def run():
            with self.engine.connect() as connection:
                result = connection.execute(text(sql))
                return result.scalar() if result.returns_rows else None

        return self.call(run)

    def session_id(self):
        return self.query("SELECT pg_backend_pid()" if self.is_postgres else "SELECT CONNECTION_ID()")

    def wait_for_checkin(self, *_):
        wait_until(lambda: self.engine.pool.checkedout() == 0)

    def assert_saved(self, is_saved):
        wait_until(lambda: not self.query("SELECT 1 FROM pg_prepared_xacts" if self.is_postgres else "XA RECOVER"))
        row_count = self.query("SELECT count(*) FROM items")
        assert (row_count, self.hook_count, inspect(self.item).has_identity) == (is_saved,) * 3


@pytest.fixture(params=POSTGRES + MYSQL)
def service(request):
    is_postgres = request.param in POSTGRES
    agent = request.getfixturevalue("synod_agent" if is_postgres else "mysql_agent")
    url = make_url(request.getfixturevalue("synod_database_url" if is_postgres else "mysql_url"))
    with AgentProxy(agent) as proxy, asyncio.Runner() as runner:
        service = Service(url.set(drivername=request.param), proxy, runner)
        service.call(Base.metadata.drop_all, service.engine)
        service.call(Base.metadata.create_all, service.engine)
        yield service
        service.client.close()
        service.call(service.engine.dispose)


def test_commit_has_a_receipt_and_leaves_an_ordinary_connection(service):
    session_id = service.session_id()
    # The commit can succeed only if the connection does not wait for the outcome.
    service.proxy.on_request["end"] = service.wait_for_checkin
    service.transact(service.save)
    [branch] = service.proxy.requests["end"]["branches"].values()
    # On MySQL, a receipt needs multi-statement strings, which PyMySQL does not enable.
    dialect = service.engine.dialect
    assert ("receipt" in branch) == (dialect.driver != "pymysql" or dialect.is_mariadb)
    assert service.session_id() == session_id
    service.query("DELETE FROM items")
    service.assert_saved(True)


@pytest.mark.parametrize("service", POSTGRES, indirect=True)
def test_branch_has_the_engines_isolation_level_and_can_stream(service):
    def work(db):
        assert db.scalar(text("SHOW transaction_isolation")) == "repeatable read"
        assert db.scalars(select(1).execution_options(stream_results=True)).all() == [1]

    service.transact(work)
    assert service.query("SHOW transaction_isolation") == "repeatable read"


@pytest.mark.parametrize("service", POSTGRES, indirect=True)
def test_setting_of_a_begin_listener_is_part_of_the_branch(service):
    def work(db):
        assert db.scalar(text("SHOW app.tenant")) == "first"
        service.save(db)

    event.listen(service.engine, "begin", lambda connection: connection.execute(text("SET LOCAL app.tenant = first")))
    service.transact(work)
    service.assert_saved(True)


@pytest.mark.parametrize("position", ["first", "after a result", "last"])
def test_script_that_fails_raises_its_error_and_closes_its_connection(service, position):
    def edit(script):
        script.insert(len(script) if position == "last" else 0, FAILING)
        if position == "after a result":
            script.insert(0, "SELECT 1")

    session_id = service.session_id()
    service.proxy.edit_end_script(edit)
    with pytest.raises(Exception, match="no_such_table") as caught:
        service.transact(service.save)
    assert not isinstance(caught.value, synod.SynodError)
    service.assert_saved(False)
    assert service.session_id() != session_id


@pytest.mark.parametrize("failure", ["exception", "flush", "rollback"])
def test_failed_work_keeps_its_connection(service, failure):
    def work(db):
        db.execute(text("INSERT INTO items VALUES (1)"))
        service.save(db)
        if failure == "exception":
            raise Abort
        getattr(db, failure)()

    # The agent would terminate a connection that is still rolling back.
    service.proxy.on_request["end"] = service.wait_for_checkin
    session_id = service.session_id()
    with pytest.raises((Abort, IntegrityError, synod.UsageError)):
        service.transact(work)
    assert service.session_id() == session_id
    service.assert_saved(False)
    service.transact(service.save)
    service.assert_saved(True)


@pytest.mark.filterwarnings("ignore:transaction already deassociated")
@pytest.mark.parametrize("method", ["close", "rollback"])
def test_work_that_ends_its_connections_transaction_does_not_pass_it_on(service, method):
    def work(db):
        service.save(db)
        db.flush()
        getattr(db.connection(), method)()

    with pytest.raises((ResourceClosedError, synod.UsageError)):
        service.transact(work)
    service.assert_saved(False)


@pytest.mark.parametrize("service", ["mysql+pymysql"], indirect=True)
def test_connection_with_an_unread_reply_is_closed(service, monkeypatch):
    def interrupt(*args, **kwargs):
        raise Abort

    def work(db):
        with monkeypatch.context() as patch:
            patch.setattr("pymysql.connections.Connection._read_query_result", interrupt)
            db.execute(text("INSERT INTO items VALUES (1)"))

    session_id = service.session_id()
    with pytest.raises(Abort):
        service.transact(work)
    assert service.session_id() not in (session_id, None)


def test_connection_that_was_lost_in_the_pool_is_a_retryable_error(service):
    url = service.engine.url.set(drivername=POSTGRES[0] if service.is_postgres else MYSQL[0])
    kill = "SELECT pg_terminate_backend({}, 60000)" if service.is_postgres else "KILL {}"
    with contextlib.closing(create_engine(url).raw_connection()) as other:
        other.cursor().execute(kill.format(service.session_id()))
    with pytest.raises(synod.RetryableError):
        service.transact(service.save)
    service.transact(service.save)


@pytest.mark.parametrize("service", [*POSTGRES[1:], "mysql+aiomysql"], indirect=True)
def test_cancelled_prepare_leaves_a_working_pool(service):
    loop = service.runner.get_loop()
    sleep = "SELECT pg_sleep(100)" if service.is_postgres else "SELECT sleep(100)"

    @event.listens_for(service.engine, "before_cursor_execute")
    def cancel_during_the_script(connection, cursor, statement, *_):
        if sleep in statement:
            loop.call_later(0.1, asyncio.current_task().cancel)

    service.proxy.edit_end_script(lambda script: script.insert(0, sleep))
    with pytest.raises(asyncio.CancelledError):
        service.transact(service.save)
    service.proxy.on_reply.clear()
    service.transact(lambda db: db.add(Item(id=2)))
