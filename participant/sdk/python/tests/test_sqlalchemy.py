import asyncio
import contextlib
import contextvars
import gc
import time

import psycopg
import pytest
from sqlalchemy import StaticPool, create_engine, inspect, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker
from support import (
    DEBIT,
    OPEN_ACCOUNT,
    RAW_TRANSACTIONS,
    UNENLISTED,
    Abort,
    Account,
    call_unavailable_service,
    registered_engine,
)

import synod
from synod.sqlalchemy import async_enlist, enlist, publish, register


def test_register_names_what_it_rejects(engine):
    for candidate, message in [
        (engine, "registered already"),
        (sessionmaker(engine), "sessionmaker"),
        (create_engine(engine.url, poolclass=StaticPool), "StaticPool"),
        (create_engine(engine.url, pool_size=1, max_overflow=0), "at least 2"),
    ]:
        with pytest.raises(synod.UsageError, match=message):
            register(candidate)


def test_unregistered_engine_can_neither_enlist_nor_publish(client, engine):
    other = create_engine(engine.url)
    with pytest.raises(synod.UsageError, match="not registered"), client.transaction():
        enlist(other)
    with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction(), other.begin() as connection:
        publish(connection, "topic", b"")


def test_guard_precedes_the_wait_and_covers_earlier_connections(client, engine, balances):
    engine.dispose()
    with engine.connect() as earlier, engine.connect(), engine.connect():
        for use in (engine.execution_options(tenant=1).connect, lambda: earlier.execute(text(DEBIT))):
            with (
                pytest.raises(synod.UsageError, match=UNENLISTED),
                client.transaction(),
                contextlib.suppress(Exception),
            ):
                use()
        earlier.commit()
    assert balances() == [100]


def test_unflushed_change_in_another_session_fails_the_scope(client, engine, balances):
    with Session(engine) as other:
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            other.add(Account(balance=1))
        account = other.get(Account, 1)
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            account.balance = 90
        account.balance = 80
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            pass


def test_scope_cannot_open_in_a_sessions_transaction(client, engine):
    with sessionmaker(engine).begin(), pytest.raises(synod.UsageError, match="session's `begin`"), client.transaction():
        raise Abort


def test_scope_cannot_open_in_a_savepoint_that_follows_a_read(client, engine):
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        with session.begin_nested(), pytest.raises(synod.UsageError, match="opened inside"), client.transaction():
            pass


def test_tenant_never_gets_the_session_of_another(client, engine):
    def session_of(tenant):
        return enlist(sessionmaker(engine.execution_options(schema_translate_map={None: tenant})))

    with pytest.raises(synod.UsageError, match="another sessionmaker"), client.transaction():
        session_of("first")
        gc.collect()
        session_of("second")


@pytest.mark.parametrize("commits", [True, False])
def test_helpers_commit_only_flushes(client, engine, balances, commits):
    class OwnSession(Session):
        pass

    with contextlib.suppress(Abort), client.transaction():
        with enlist(engine, class_=OwnSession) as db:
            account = db.get(Account, 1)
            db.execute(text(DEBIT))
            db.commit()
            assert (type(db), account.balance) == (OwnSession, 90)
            with db.begin():
                db.add(Account(balance=5))
        if not commits:
            raise Abort
    assert balances() == ([90, 5] if commits else [100])


@pytest.mark.parametrize("method", ["rollback", "close", "reset", "begin", "begin_nested"])
def test_unfinished_local_transaction_fails_the_scope(client, engine, balances, method):
    with pytest.raises(synod.UsageError), client.transaction():
        enlist(engine).execute(text(DEBIT))
        getattr(enlist(engine), method)()
    assert balances() == [100]


def test_failed_flush_in_a_savepoint_undoes_only_that(client, engine, balances):
    with client.transaction():
        db = enlist(engine)
        db.execute(text(DEBIT))
        with pytest.raises(IntegrityError), db.begin_nested():
            db.add(Account(id=1, balance=0))
    assert balances() == [90]


def test_other_isolation_level_is_rejected(client, engine):
    with pytest.raises(synod.UsageError, match="isolation_level"), client.transaction():
        enlist(engine).connection(execution_options={"isolation_level": "SERIALIZABLE"})


def test_enlisted_session_is_rejected_in_outside(client, engine, balances):
    with pytest.raises(synod.UsageError, match="outside its scope"), client.transaction():
        db = enlist(engine)
        with synod.outside():
            db.execute(text(DEBIT))


def test_outside_on_a_locked_row_does_not_commit(client, engine, balances):
    with pytest.raises(synod.DeadlineExceededError), client.transaction(deadline=1):
        enlist(engine).execute(text(DEBIT))
        with synod.outside(), engine.begin() as connection:
            connection.execute(text(DEBIT))
    assert balances() == [100]


@pytest.mark.parametrize("method", ["add", "merge"])
@pytest.mark.parametrize(("options", "error"), [({}, synod.RetryableError), ({"max_attempts": 3}, synod.UsageError)])
def test_object_from_outside_is_never_saved_by_a_retry(client, engine, balances, method, options, error):
    failures = [call_unavailable_service]
    with Session(engine) as db:
        account = db.get(Account, 1)

    @client.transactional(**options)
    def save(account):
        getattr(enlist(engine), method)(account)
        if failures:
            failures.pop()()

    account.balance = 90
    with pytest.raises(error):
        save(account)
    assert balances() == [100]


def test_retry_saves_what_it_loads_and_creates(client, engine, balances):
    failures = [call_unavailable_service]

    @client.transactional(max_attempts=2)
    def work():
        db = enlist(engine)
        db.get(Account, 1).balance -= 10
        db.add(Account(balance=5))
        db.merge(Account(id=50, balance=6))
        if failures:
            failures.pop()()

    work()
    assert balances() == [90, 5, 6]


@pytest.mark.parametrize("method", ["commit", "begin_nested"])
def test_inserted_object_looks_new_after_an_abort(client, engine, balances, method):
    account = Account(balance=5)
    with pytest.raises(Abort), client.transaction():
        db = enlist(engine)
        getattr(db, method)()
        db.add(account)
        db.commit()
        raise Abort
    assert inspect(account).transient


def test_updated_object_is_readable_after_the_commit(client, engine, balances):
    with client.transaction():
        account = enlist(engine).get(Account, 1)
        account.balance = 90
    assert (account.balance, account.version) == (90, 1)


@pytest.mark.parametrize("driver", ["postgresql+asyncpg", "postgresql+psycopg_async"])
def test_async_session_suits_existing_helpers(synod_database_url, balances, driver):
    class OwnSession(AsyncSession):
        pass

    async def main():
        engine = registered_engine(synod_database_url, driver)
        factory = async_sessionmaker(engine, class_=OwnSession)
        async with synod.AsyncClient().transaction(), await async_enlist(factory) as db:
            account = await db.get(Account, 1)
            account.balance = 90
            await db.commit()
            async with db.begin():
                await db.execute(text(OPEN_ACCOUNT))
        await engine.dispose()
        return type(db), account.version

    assert asyncio.run(main()) == (OwnSession, 1)
    assert balances() == [90, 5]


def test_error_after_a_procedures_first_result_fails_the_scope(mysql_url, mysql_agent):
    engine = registered_engine(mysql_url, "mysql+pymysql")
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE IF EXISTS halves")
        connection.exec_driver_sql("DROP PROCEDURE IF EXISTS half")
        connection.exec_driver_sql("CREATE TABLE halves (id INT PRIMARY KEY)")
        connection.exec_driver_sql(
            "CREATE PROCEDURE half() BEGIN INSERT INTO halves VALUES (1); SELECT 1; INSERT INTO halves VALUES (1); END"
        )
    for consume in ("all", "scalar", "close", "keys"):
        with pytest.raises((synod.UsageError, DBAPIError), match="1062"), synod.Client(mysql_agent).transaction():
            getattr(enlist(engine).execute(text("CALL half()")), consume)()
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM halves")) == 0


def test_change_to_an_object_of_another_session_cannot_outlast_an_abort(client, engine, balances):
    with Session(engine) as other:
        account = other.get(Account, 1)
        with contextlib.suppress(Abort, synod.UsageError), client.transaction():
            account.balance = 90
            raise Abort
        other.commit()
    assert balances() == [100]


def test_deletion_in_another_session_cannot_outlast_an_abort(client, engine, balances):
    with Session(engine) as other:
        account = other.get(Account, 1)
        with contextlib.suppress(Abort, synod.UsageError), client.transaction():
            other.delete(account)
            raise Abort
        other.commit()
    assert balances() == [100]


@pytest.mark.parametrize("statements", RAW_TRANSACTIONS)
def test_raw_transaction_fails_the_scope(client, engine, balances, statements):
    with pytest.raises(synod.UsageError, match="with SQL"), client.transaction():
        for sql in statements:
            enlist(engine).execute(text(sql))
    assert balances() == [100]


def test_connection_whose_rollback_was_rejected_returns_clean(client, engine, balances):
    earlier = engine.connect()
    # Another request has begun the transaction. This one could not open a scope inside its own.
    contextvars.Context().run(earlier.execute, text(DEBIT))
    with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction(), earlier:
        earlier.execute(text("ROLLBACK"))
    assert balances() == [100]


def test_pool_that_blocks_past_the_timeout_costs_a_message_no_attempt(client, engine, synod_database_url):
    client.consumer("blocked", concurrency=1, timeout=5)(lambda message: enlist(engine))
    failure = "SELECT failed_count FROM synod.synod_outbox WHERE topic = 'blocked' AND reason ~ 'timed out|in time'"
    admin = psycopg.connect(synod_database_url, autocommit=True)
    with admin, client.workers(), engine.connect(), engine.connect(), engine.connect():
        admin.execute("SELECT synod.publish('blocked', 'body')")
        while not (recorded := admin.execute(failure).fetchone()):
            time.sleep(0.1)
    assert recorded == (0,)


def test_deferred_constraint_raises_sqlalchemys_error(client, engine, balances):
    with pytest.raises(IntegrityError), client.transaction():
        enlist(engine).execute(text("ALTER TABLE accounts ADD UNIQUE (balance) INITIALLY DEFERRED"))
        enlist(engine).add(Account(balance=100))
    assert balances() == [100]


def test_second_pool_for_the_same_database_is_rejected(client, engine, pool):
    with pytest.raises(synod.SynodError, match="enlisted another"), client.transaction():
        enlist(engine)
        synod.psycopg.enlist(pool)
