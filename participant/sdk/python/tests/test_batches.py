"""Batch consumers, `publish_many`, and the requests of a worker."""

import asyncio
from datetime import UTC, datetime, timedelta, timezone

import pytest
from mode_cases import unique
from sqlalchemy import event, text
from sqlalchemy.exc import DBAPIError
from support import Abort, AgentProxy, registered_engine, wait_until

import synod
from synod import OutgoingMessage
from synod.sqlalchemy import async_enlist, async_publish_many, enlist, publish_many

BODIES = [bytes(range(256)), b"", b"\n{}\n", bytes(range(250)) * 2000, b"last"]
HOSTILE = "'\"\\'); -- %s :name ? $1 \\u0000 \n\t é 😀"


@pytest.fixture(params=["postgresql+psycopg", "mysql+pymysql"])
def driver(request):
    return request.param


@pytest.fixture
def address(request, driver):
    return request.getfixturevalue("mysql_agent" if "mysql" in driver else "synod_agent")


@pytest.fixture
def client(address):
    client = synod.Client(address)
    yield client
    client.close()


@pytest.fixture
def engine(request, driver, address):
    engine = registered_engine(
        request.getfixturevalue("mysql_url" if "mysql" in driver else "synod_database_url"), driver
    )
    yield engine
    engine.dispose()


@pytest.fixture
def topic():
    return unique("topic")


@pytest.fixture
def received(client, engine, topic):
    """Run a batch consumer, and return a function that waits for a number of its committed messages."""
    messages = []

    @client.batch_consumer(topic, concurrency=1)
    def consume(batch):
        event.listen(enlist(engine), "after_commit", lambda _: messages.extend(batch))

    def wait(count):
        wait_until(lambda: len(messages) >= count)
        return messages

    with client.workers():
        yield wait


def test_batches_keep_the_order_per_key_and_only_a_poison_message_spends_an_attempt(client, engine, topic):
    count, poison, failed_sizes = 300, 200, []
    with engine.begin() as conn:
        conn.execute(text("DROP TABLE IF EXISTS applied"))
        conn.execute(text("CREATE TABLE applied (id SERIAL PRIMARY KEY, n INT, attempt INT)"))

    @client.batch_consumer(topic, concurrency=2)
    def consume(messages):
        rows = [{"n": message.json(), "attempt": message.attempt} for message in messages]
        enlist(engine).execute(text("INSERT INTO applied (n, attempt) VALUES (:n, :attempt)"), rows)
        if {"n": poison, "attempt": 1} in rows:
            failed_sizes.append(len(rows))
            raise Abort

    def applied():
        with engine.connect() as conn:
            return conn.execute(text("SELECT n, attempt FROM applied ORDER BY n % 3, id")).all()

    with client.workers():
        with engine.begin() as conn:
            publish_many(conn, (OutgoingMessage(topic, n, key=f"key {n % 3}") for n in range(count)))
        wait_until(lambda: len(applied()) >= count)
    assert applied() == [(n, 2 if n == poison else 1) for key in range(3) for n in range(key, count, 3)]
    assert failed_sizes[0] > 1 and failed_sizes[-1] == 1


def test_bodies_arrive_unchanged(engine, topic, received):
    with engine.begin() as conn:
        publish_many(conn, [OutgoingMessage(topic, body, key="one") for body in BODIES])
    assert [message.body for message in received(len(BODIES))] == BODIES


def test_async_consumer_gets_its_bodies_unchanged(synod_agent, synod_database_url, topic):
    async def main():
        client, bodies = synod.AsyncClient(synod_agent), asyncio.Queue()
        engine = registered_engine(synod_database_url, "postgresql+asyncpg")

        @client.batch_consumer(topic, concurrency=1)
        async def consume(batch):
            session = await async_enlist(engine)
            event.listen(session.sync_session, "after_commit", lambda _: [bodies.put_nowait(one.body) for one in batch])

        async with client.workers(), asyncio.timeout(60):
            async with engine.begin() as conn:
                await async_publish_many(conn, [OutgoingMessage(topic, body, key="one") for body in BODIES])
            assert [await bodies.get() for _ in BODIES] == BODIES
        await engine.dispose()

    asyncio.run(main())


def test_publish_many_keeps_hostile_text_and_delays(engine, topic, received):
    due = datetime.now(timezone(timedelta(hours=-7))) + timedelta(seconds=1)
    messages = [
        OutgoingMessage(topic, "later", deliver_at=due),
        OutgoingMessage(topic, HOSTILE, key=HOSTILE, headers={"note": HOSTILE}),
        OutgoingMessage(topic, {"id": 7}, key=7),
    ]
    with engine.begin() as conn:
        publish_many(conn, messages)
    assert {message.key: (message.body, message.headers) for message in received(3)} == {
        b"": (b"later", {}),
        HOSTILE.encode(): (HOSTILE.encode(), {"note": HOSTILE}),
        b"7": (b'{"id": 7}', {"content-type": "application/json"}),
    }
    assert datetime.now(UTC) >= due


@pytest.mark.parametrize("count", [1, 2])
def test_key_of_a_received_message_can_be_published_again(engine, topic, received, count):
    key = "é 1".encode()
    with engine.begin() as conn:
        with pytest.raises(UnicodeDecodeError):
            publish_many(conn, [OutgoingMessage(topic, "", key=b"\xff")] * count)
        publish_many(conn, [OutgoingMessage(topic, "", key=key)] * count)
    assert [message.key for message in received(count)] == [key] * count


def test_publish_many_publishes_nothing_after_a_rollback_or_an_invalid_message(client, engine, topic, received):
    lost = OutgoingMessage(topic, "lost", key="one")
    with pytest.raises(Abort), client.transaction():
        publish_many(enlist(engine), [lost, lost])
        raise Abort
    # MySQL commits the statements that have preceded an error.
    with engine.begin() as conn, pytest.raises(DBAPIError, match="nobody-listens"):
        publish_many(conn, [lost, OutgoingMessage("nobody-listens", "")])
    with client.transaction():
        publish_many(enlist(engine), [OutgoingMessage(topic, body, key="one") for body in ("first", "second")])
    assert [message.body for message in received(2)] == [b"first", b"second"]


@pytest.mark.parametrize(("count", "statement_count"), [(0, 0), (1, 1), (100, 1)])
def test_publish_many_runs_at_most_one_statement(engine, topic, received, count, statement_count):
    statements = []
    with engine.begin() as conn:
        event.listen(conn, "before_execute", lambda *arguments: statements.append(arguments))
        publish_many(conn, [OutgoingMessage(topic, "")] * count)
    assert (len(statements), len(received(count))) == (statement_count, count)


def test_worker_needs_one_request_for_each_message(driver, address, engine, topic):
    with AgentProxy(address) as proxy:
        client = synod.Client(proxy.address)
        client.consumer(topic, concurrency=1)(lambda message: enlist(engine))
        with client.workers():
            with engine.begin() as conn:
                # The proxy forwards no bodies.
                publish_many(conn, [OutgoingMessage(topic, b"")] * 3)
            wait_until(lambda: proxy.ops.count("end") == 3)
        client.close()
    ops = [op for op in proxy.ops if op in ("branch", "end", "next")]
    assert ops[ops.index("end") :] == ["end"] * 3 and "branch" not in ops
    [report] = proxy.requests["end"]["branches"].values()
    # On MySQL, unlike on MariaDB, a receipt needs multi-statement strings.
    assert "receipt" in report or ("mysql" in driver and not engine.dialect.is_mariadb)
