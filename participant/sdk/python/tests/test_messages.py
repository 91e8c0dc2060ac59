"""Encoding a message, and the command `synod-workers`."""

import json
import queue
import subprocess
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from support import DEBIT, running

import synod
from synod.psycopg import enlist, publish

SERVICE = """
import asyncio, synod
from psycopg_pool import AsyncConnectionPool
from synod.psycopg import async_enlist, register

client = synod.AsyncClient()
pool = AsyncConnectionPool({url!r}, open=False)
register(pool)

def lifespan():
    return pool

@client.consumer("statements")
async def execute(message):
    print("handling", flush=True)
    await asyncio.sleep(1)
    await (await async_enlist(pool)).execute(message.body)
"""


class SetEncoder(json.JSONEncoder):
    def default(self, value):
        return sorted(value)


def test_body_is_encoded_without_loss_or_by_the_encoder(client, pool):
    received = queue.Queue()

    @client.consumer("encoded")
    def consume(message):
        enlist(pool)
        received.put(message.json())

    with client.workers(), pool.connection() as conn:
        with pytest.raises(TypeError, match="give `publish` an `encoder`"):
            publish(conn, "encoded", {2, 1})
        with pytest.raises(TypeError, match="must be a subclass"):
            publish(conn, "encoded", {2, 1}, encoder=str)
        publish(conn, "encoded", {2, 1}, encoder=SetEncoder)
        assert received.get(timeout=60) == [1, 2]
        publish(conn, "encoded", [UUID(int=0), Decimal("0.10"), datetime(2020, 1, 2, tzinfo=UTC)])
        assert received.get(timeout=60) == [str(UUID(int=0)), "0.10", "2020-01-02T00:00:00+00:00"]


def test_step_rejects_an_input_that_its_cancel_would_get_as_another_type(client):
    pay = client.step("pay")(print)
    pay.on_cancel(print)
    with pytest.raises(synod.UsageError, match="as a str"), client.transaction():
        pay(Decimal(1))


def test_command_lets_a_running_handler_finish(synod_database_url, pool, balances, tmp_path):
    (tmp_path / "service.py").write_text(SERVICE.format(url=synod_database_url))
    with running(["synod-workers", "service:client", "--lifespan=service:lifespan"], cwd=tmp_path) as workers:
        assert workers.stdout.readline() == "workers started\n"
        with pool.connection() as conn:
            publish(conn, "statements", DEBIT)
        assert workers.stdout.readline() == "handling\n"
        workers.terminate()
        assert workers.wait(60) == 0
    assert balances() == [90]


def test_command_rejects_a_client_without_handlers(tmp_path):
    (tmp_path / "service.py").write_text("import synod; client = synod.Client()")
    result = subprocess.run(["synod-workers", "service:client"], cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 2
    assert "has no consumers or steps" in result.stderr
