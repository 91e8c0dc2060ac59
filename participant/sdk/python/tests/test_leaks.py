"""Personal data stays out of what the agent gets, internal text out of public responses, and values out of SQL."""

import contextlib
import queue
import re

import flask
import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, make_url, text
from support import conflict, registered_engine, wsgi_client

import synod
import synod.flask
import synod.sqlalchemy
import synod.wsgi
from synod.psycopg import enlist

CARD = "4111111111111111"
DUPLICATE = "INSERT INTO accounts (id) VALUES (1)"


@pytest.fixture
def client(proxy):
    with contextlib.closing(synod.Client(proxy.address)) as client:
        yield client


def raise_again(error):
    raise error


def wrap(error):
    raise RuntimeError(f"cannot pay: {error}") from error


def quote(error):
    raise RuntimeError(f"cannot pay: {error}")


@pytest.mark.parametrize("handle", [raise_again, wrap, quote])
def test_database_error_has_its_code_and_names(client, proxy, pool, balances, handle):
    def fail(statement):
        with pytest.raises((psycopg.Error, RuntimeError)), client.transaction():
            try:
                enlist(pool).execute(statement)
            except psycopg.Error as error:
                handle(error)
        return proxy.requests["end"]["error"]

    duplicate = fail(DUPLICATE)
    assert (duplicate["code"], duplicate["table"], duplicate["constraint"]) == ("23505", "accounts", "accounts_pkey")
    assert fail(f"SELECT '{CARD}'::int")["code"] == "22003"


def test_error_of_asyncpg_has_its_names(run_async, proxy, synod_database_url, balances):
    async def main(*_):
        engine = registered_engine(synod_database_url, "postgresql+asyncpg")
        with pytest.raises(Exception, match="duplicate key"):
            async with synod.AsyncClient(proxy.address).transaction():
                await (await synod.sqlalchemy.async_enlist(engine)).execute(text(DUPLICATE))
        await engine.dispose()

    run_async(main)
    error = proxy.requests["end"]["error"]
    assert (error["code"], error["table"], error["constraint"]) == ("23505", "accounts", "accounts_pkey")


def test_ignored_database_error_has_no_text(client, proxy, pool):
    with pytest.raises(synod.UsageError), client.transaction(), contextlib.suppress(psycopg.Error):
        client.transactional(lambda: enlist(pool).execute(f"SELECT '{CARD}'::int"))()
    assert CARD not in str(proxy.requests["end"])


def test_applications_own_message_stays_without_a_path(client, proxy, pool, balances):
    with pytest.raises(RuntimeError), client.transaction():
        try:
            enlist(pool).execute(DUPLICATE)
        except psycopg.Error:
            raise RuntimeError("card declined") from None
    assert proxy.requests["end"]["error"]["message"] == "RuntimeError: card declined"

    with pytest.raises(OSError), client.transaction():
        raise OSError(f"Max retries exceeded with url: /cards/{CARD}?cvv=1 (refused)")
    assert proxy.requests["end"]["error"]["message"].endswith("with url: /… (refused)")


def decline(error):
    raise RuntimeError("card declined") from error


def copy_text(error):
    raise RuntimeError(f"cannot pay: {error}") from None


def copy_part(error):
    raise RuntimeError(f"cannot pay: {str(error)[6:]}") from error


@pytest.mark.parametrize(
    ("handle", "own_message"),
    [
        (raise_again, None),
        (decline, "RuntimeError: card declined"),
        *((handle, "RuntimeError: cannot pay:") for handle in (wrap, quote, copy_text, copy_part)),
    ],
)
@pytest.mark.parametrize("is_in_handler", [False, True])
def test_own_message_ends_before_the_databases_text(client, proxy, pool, handle, own_message, is_in_handler):
    with pytest.raises((psycopg.Error, RuntimeError)), client.transaction():
        try:
            enlist(pool).execute(f"SELECT '{CARD}'::int")
        except psycopg.Error as error:
            if is_in_handler:
                handle(error)
            failure = error
        handle(failure)
    error = proxy.requests["end"]["error"]
    assert (error["code"], error.get("own_message", "").strip() or None) == ("22003", own_message)


def test_text_that_is_copied_from_sqlalchemy_has_the_code(run_async, proxy, synod_database_url):
    async def main(*_):
        engine = registered_engine(synod_database_url, "postgresql+asyncpg")
        with pytest.raises(RuntimeError):
            async with synod.AsyncClient(proxy.address).transaction():
                try:
                    await (await synod.sqlalchemy.async_enlist(engine)).execute(text(f"SELECT '{CARD}'::int"))
                except Exception as error:
                    message = str(error)
                raise RuntimeError(message)
        await engine.dispose()

    run_async(main)
    error = proxy.requests["end"]["error"]
    assert error["code"] == "22003"
    assert CARD not in error["own_message"]


@pytest.mark.parametrize(
    ("joins", "route"), [(["POST /cards/{number}"], r"POST /cards/\{number\}"), (lambda _: True, r".*\.charge")]
)
def test_route_is_never_the_path(client, proxy, joins, route):
    app = flask.Flask(__name__)
    app.wsgi_app = synod.wsgi.SynodMiddleware(app.wsgi_app, joins=joins)

    @app.post("/cards/<number>")
    @client.join
    def charge(number):
        return ""

    app.post("/orders/<number>", endpoint="order")(client.transactional(lambda number: ""))
    client.transactional(wsgi_client(app).post)(f"/cards/{CARD}")
    assert re.fullmatch(route, proxy.requests["join"]["route"])
    assert app.test_client().post(f"/orders/{CARD}").status_code == 200
    assert proxy.requests["begin"]["route"].endswith("<lambda>")


@pytest.mark.parametrize("path", ["/initiate", "/optional"])
def test_public_client_gets_only_a_reference_to_the_log(client, caplog, path):
    app = flask.Flask(__name__)
    app.wsgi_app = synod.flask.SynodMiddleware(app)
    app.post("/initiate", endpoint="initiate")(client.transactional(lambda: conflict()))
    app.post("/optional", endpoint="optional")(client.join(mode="optional")(lambda: conflict()))

    response = app.test_client().post(path)
    reference = re.fullmatch("the request failed; reference ([0-9a-f]{16})", response.text)[1]
    assert response.status_code == 503
    assert re.search(f"reference {reference}: .*a conflict", caplog.text)


@pytest.mark.parametrize("count", [1, 2])
def test_message_does_not_depend_on_the_sql_mode(mysql_agent, mysql_url, count):
    key = "O'Brien \\' é 🙂"
    engine = create_engine(make_url(mysql_url).set(drivername="mysql+pymysql"), poolclass=NullPool)
    client, topic, received = synod.Client(mysql_agent), f"modes-{count}", queue.Queue()
    synod.sqlalchemy.register(engine)

    @client.consumer(topic)
    def consume(message):
        synod.sqlalchemy.enlist(engine)
        received.put((message.key.decode(), message.headers["name"]))

    with contextlib.closing(client), client.workers():
        with engine.begin() as connection:
            connection.execute(text("SET sql_mode = CONCAT(@@sql_mode, ',NO_BACKSLASH_ESCAPES')"))
            # The driver then escapes for the other mode, as it does if the server's last report is out of date.
            connection.connection.driver_connection.server_status = 0
            message = synod.OutgoingMessage(topic, b"", key=key, headers={"name": key})
            synod.sqlalchemy.publish_many(connection, [message] * count)
        assert [received.get(timeout=60) for _ in range(count)] == [(key, key)] * count
