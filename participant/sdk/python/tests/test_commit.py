"""The commit on the application's connection, with each of SQLAlchemy's drivers."""

import asyncio
import contextlib
import os
import time

import pytest
from sqlalchemy import create_engine, event, inspect, make_url, select, text
from sqlalchemy.exc import IntegrityError, ResourceClosedError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.util import greenlet_spawn
from support import FAILING, Abort, AgentProxy, in_both_ways, in_one_phase

import synod
from synod.sqlalchemy import async_enlist, enlist, register
from synod.testing import dev_agent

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

    def assert_saved(self, is_saved):
        row_count = self.query("SELECT count(*) FROM items")
        assert (row_count, self.hook_count, inspect(self.item).has_identity) == (is_saved,) * 3


@pytest.fixture(scope="module")
def mysql_agent(synod_agent):
    with dev_agent(os.environ["MYSQL_URL"]) as address:
        yield address


@pytest.fixture(params=POSTGRES + MYSQL)
def service(request, synod_agent, synod_database_url, mysql_agent):
    is_postgres = request.param in POSTGRES
    url = make_url(synod_database_url if is_postgres else os.environ["MYSQL_URL"]).set(drivername=request.param)
    with AgentProxy(synod_agent if is_postgres else mysql_agent) as proxy, asyncio.Runner() as runner:
        service = Service(url, proxy, runner)
        service.call(Base.metadata.drop_all, service.engine)
        service.call(Base.metadata.create_all, service.engine)
        yield service
        service.client.close()
        service.call(service.engine.dispose)


@in_both_ways
def test_commit_has_a_receipt_and_leaves_an_ordinary_connection(service, phases):
    session_id = service.session_id()
    txn = service.transact(service.save)
    if phases == 1:
        assert (txn.gtid, service.proxy.ops[-1]) == (service.proxy.replies["one_phase"]["id"], "one_phase")
    else:
        assert "commit" in service.proxy.replies["end"]
    # Only a commit that has timed out may cost the connection.
    assert service.session_id() == session_id or "finish" in service.proxy.ops
    service.query("DELETE FROM items")
    service.assert_saved(True)


@pytest.mark.parametrize("service", POSTGRES, indirect=True)
def test_branch_has_the_engines_isolation_level_and_can_stream(service):
    def work(db):
        assert db.scalar(text("SHOW transaction_isolation")) == "repeatable read"
        assert db.scalars(select(1).execution_options(stream_results=True)).all() == [1]

    service.transact(work)
    assert service.query("SHOW transaction_isolation") == "repeatable read"


@in_both_ways
@pytest.mark.parametrize("service", POSTGRES, indirect=True)
def test_setting_of_a_begin_listener_is_part_of_the_branch(service):
    def work(db):
        assert db.scalar(text("SHOW app.tenant")) == "first"
        service.save(db)

    event.listen(service.engine, "begin", lambda connection: connection.execute(text("SET LOCAL app.tenant = first")))
    service.transact(work)
    service.assert_saved(True)


@in_one_phase
def test_script_that_fails_after_its_commit_is_a_success(service):
    session_id = service.session_id()
    service.proxy.on_reply["one_phase"] = lambda reply: reply["end"].append(FAILING)
    service.transact(service.save)
    service.assert_saved(True)
    assert service.session_id() != session_id


@in_one_phase
@pytest.mark.parametrize("before", [[], ["SELECT 1"]])
def test_script_that_fails_before_its_commit_raises_its_error(service, before):
    service.proxy.on_reply["one_phase"] = lambda reply: reply.update(end=[*before, FAILING, *reply["end"]])
    with pytest.raises(Exception, match="no_such_table") as caught:
        service.transact(service.save)
    assert not isinstance(caught.value, synod.SynodError)
    service.assert_saved(False)


@pytest.mark.parametrize("hangs", [False, True])
def test_agent_finishes_a_failed_phase_two(service, hangs):
    session_id = service.session_id()
    sleep = "SELECT pg_sleep(100)" if service.is_postgres else "SELECT sleep(100)"
    service.proxy.replace_commit(sleep if hangs else FAILING)
    service.transact(service.save)
    assert service.proxy.ops[-1] == "finish"
    service.assert_saved(True)
    if service.is_postgres and not hangs:
        assert service.session_id() == session_id


def test_late_outcome_frees_the_connection(service):
    def wait_for_checkin(reply):
        while service.engine.pool.checkedout():
            time.sleep(0.02)

    service.proxy.on_reply["end"] = wait_for_checkin
    service.transact(service.save)
    assert service.proxy.ops[-1] == "finish"
    service.assert_saved(True)


@pytest.mark.parametrize("failure", ["exception", "flush", "rollback"])
def test_failed_work_keeps_its_connection(service, failure):
    def work(db):
        db.execute(text("INSERT INTO items VALUES (1)"))
        service.save(db)
        if failure == "exception":
            raise Abort
        getattr(db, failure)()

    def keeps_connection():
        session_id = service.session_id()
        with pytest.raises((Abort, IntegrityError, synod.UsageError)):
            service.transact(work)
        return service.session_id() == session_id

    # The agent terminates a connection whose rollback is slow.
    assert any(keeps_connection() for _ in range(3))
    service.assert_saved(False)
    service.transact(service.save)
    service.assert_saved(True)


@in_both_ways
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


@in_both_ways
@pytest.mark.parametrize("service", [*POSTGRES[1:], "mysql+aiomysql"], indirect=True)
def test_cancelled_commit_leaves_a_working_pool(service, phases):
    loop = service.runner.get_loop()
    sleep = "SELECT pg_sleep(100)" if service.is_postgres else "SELECT sleep(100)"
    tasks = []

    def work(db):
        tasks.append(asyncio.current_task())
        service.save(db)

    def stall(reply):
        for script in [reply["end"]] if phases == 1 else reply["commit"].values():
            script.insert(0, sleep)
        loop.call_soon_threadsafe(loop.call_later, 0.3, tasks[0].cancel)

    service.proxy.on_reply["one_phase" if phases == 1 else "end"] = stall
    with contextlib.suppress(asyncio.CancelledError):
        service.transact(work)
    service.proxy.on_reply.clear()
    service.transact(lambda db: db.add(Item(id=2)))
