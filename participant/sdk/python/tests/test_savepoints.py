"""A savepoint's rollback drops its hooks and reports its other work, and a lock reports the branches before it."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from conftest import ready_agent
from psycopg.sql import SQL, Identifier
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine, event, make_url, text
from support import DEBIT, OPEN_ACCOUNT, Abort, Account, AgentProxy, Base

import synod
import synod.sqlalchemy
from synod.psycopg import enlist


@pytest.fixture
def client(proxy):
    with contextlib.closing(synod.Client(proxy.address)) as client:
        yield client


def call_and_discard():
    """Return the id of a call that cannot prevent the commit."""
    txn = synod.Transaction.current()
    with txn.call("POST", "http://inventory/") as call:
        call.complete(409, {})
    txn.discard(call.id)
    return call.id


@contextlib.contextmanager
def with_sql(conn):
    conn.execute('SAVEPOINT "own"')
    try:
        yield
    except Abort:
        conn.execute('ROLLBACK TO SAVEPOINT "own"')
        raise
    finally:
        conn.execute('RELEASE "own"')


@pytest.fixture(params=["psycopg", "sql", "sqlalchemy"])
def savepoint(request, pool, engine):
    return {
        "psycopg": lambda: enlist(pool).transaction(),
        "sql": lambda: with_sql(enlist(pool)),
        "sqlalchemy": lambda: synod.sqlalchemy.enlist(engine).begin_nested(),
    }[request.param]


def test_rollback_drops_hooks_and_reports_calls(client, proxy, savepoint):
    ran = []
    with client.transaction() as txn:
        txn.after_commit(lambda: ran.append("before"))
        with savepoint():
            call_and_discard()
            txn.after_commit(lambda: ran.append("released"))
        with contextlib.suppress(Abort), savepoint():
            with savepoint():
                undone = call_and_discard()
                txn.after_commit(lambda: ran.append("undone"))
            raise Abort
        call_and_discard()
        txn.after_commit(lambda: ran.append("after"))
    assert ran == ["before", "released", "after"]
    assert proxy.requests["end"]["undone"] == {"calls": [undone]}


def as_bytes(command, name):
    return f"{command} {name}".encode()


def as_composed(command, name):
    return SQL("{} {}").format(SQL(command), Identifier(name))


def as_template(command, name):
    return t"{SQL(command):q} {name:i}"


@pytest.mark.parametrize("query", [as_bytes, as_composed, as_template])
@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy"])
def test_query_that_is_no_string_is_read_like_one(client, proxy, pool, engine, library, query):
    def execute(statement):
        if library == "psycopg":
            enlist(pool).execute(statement)
        else:
            connection = synod.sqlalchemy.enlist(engine).connection()
            connection.exec_driver_sql(statement, execution_options={"no_parameters": True})

    with client.transaction():
        execute(query("SAVEPOINT", "first"))
        undone = call_and_discard()
        execute(query("SAVEPOINT", "second"))
        execute(query("ROLLBACK TO SAVEPOINT", "first"))
    assert proxy.requests["end"]["undone"] == {"calls": [undone]}
    with pytest.raises(synod.UsageError, match="began a transaction with SQL"), client.transaction():
        execute(query("BEGIN; SAVEPOINT", "first"))


def test_rollback_reports_a_step(client, proxy, savepoint):
    step = client.step("in-savepoint")(lambda *_: None)
    step.on_cancel(lambda *_: None)
    with contextlib.suppress(synod.AbortedError), client.transaction(), contextlib.suppress(Abort), savepoint():
        step(None)
        raise Abort
    assert proxy.requests["end"]["undone"] == {"steps": [proxy.requests["tried"]["id"]]}


def test_test_mode_rejects_a_step_that_was_rolled_back(synod_test_mode, client, savepoint):
    step = client.step("in-savepoint")(lambda *_: None)
    step.on_cancel(lambda *_: None)

    @client.transactional
    def work():
        with contextlib.suppress(Abort), savepoint():
            step(None)
            raise Abort

    with pytest.raises(synod.AbortedError, match="a savepoint was rolled back"):
        work()


def test_only_the_tasks_own_work_counts(client, proxy, pool):
    with ThreadPoolExecutor() as executor, client.transaction():
        others_call = synod.share(call_and_discard)
        with contextlib.suppress(Abort), enlist(pool).transaction():
            executor.submit(others_call).result()
            nested = executor.submit(synod.share(call_and_discard)).result()
            raise Abort
    assert proxy.requests["end"]["undone"] == {"calls": [nested]}


def test_rollback_drops_the_listeners_of_a_session(client, engine):
    ran = []

    def added_again(_):
        ran.append("again")

    with client.transaction():
        db = synod.sqlalchemy.enlist(engine)
        event.listen(db, "after_commit", lambda _: ran.append("kept"))
        with contextlib.suppress(Abort), db.begin_nested():
            event.listen(db, "after_commit", lambda _: ran.append("undone"))
            event.listen(db, "after_commit", added_again)
            raise Abort
        event.listen(db, "after_commit", added_again)
    assert ran == ["kept", "again"]


def test_rollback_reports_the_writes_that_another_database_keeps(empty_database_url, postgres_variables):
    other_url = empty_database_url + "_b"
    with psycopg.connect(postgres_variables["DATABASE_URL"], autocommit=True) as conn:
        conn.execute(f"CREATE DATABASE {other_url.rpartition('/')[2]}")
    pool = ConnectionPool(empty_database_url, min_size=2, open=False)
    engine = create_engine(make_url(other_url).set(drivername="postgresql+psycopg"))
    Base.metadata.create_all(engine)
    synod.psycopg.register(pool, database="a")
    synod.sqlalchemy.register(engine, database="b")

    def undone(work, around=lambda db: contextlib.nullcontext()):
        with contextlib.suppress(synod.AbortedError), client.transaction():
            db = synod.sqlalchemy.enlist(engine)
            with contextlib.suppress(Abort), around(db), enlist(pool).transaction():
                work(db)
                raise Abort
        return proxy.requests["end"].get("undone")

    with (
        pool,
        ready_agent(f"a={empty_database_url}", f"b={other_url}") as variables,
        AgentProxy(variables["SYNOD_AGENT"]) as proxy,
        contextlib.closing(synod.Client(proxy.address)) as client,
    ):
        assert undone(lambda db: db.execute(text(OPEN_ACCOUNT))) == {"databases": ["b"]}
        assert undone(lambda db: db.add(Account(id=100, balance=5))) == {"databases": ["b"]}
        assert undone(lambda db: db.execute(text("SELECT lo_create(0)"))) == {"databases": ["b"]}
        assert undone(lambda db: db.execute(text("SELECT id, lo_create(0) FROM accounts"))) == {"databases": ["b"]}
        assert undone(lambda db: db.execute(text("SELECT count(*) FROM accounts"))) is None
        assert undone(lambda db: db.execute(text(OPEN_ACCOUNT)), around=lambda db: db.begin_nested()) is None
    engine.dispose()


def test_lock_reports_whether_a_branch_has_statements(client, proxy, engine, balances):
    def has_statements():
        txn.lock("billing")
        return [branch["has_statements"] for branch in proxy.requests["lock"]["branches"].values()]

    with client.transaction() as txn:
        assert has_statements() == []
        db = synod.sqlalchemy.enlist(engine)
        with db.begin():
            assert has_statements() == [False]
            db.execute(text(DEBIT))
        assert has_statements() == [True]
