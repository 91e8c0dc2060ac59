import json
import os
import socket
import subprocess
import threading
from pathlib import Path

import pytest
from psycopg_pool import ConnectionPool
from support import DEBIT

import synod
from synod import _agent
from synod.psycopg import enlist, register
from synod.testing import dev_agent
from synod.wsgi import SynodMiddleware

VECTOR = json.loads((Path(__file__).parents[2] / "vectors/sessions.json").read_text())["handshake"]


def test_wrong_token_and_version_are_named(synod_agent, monkeypatch):
    with pytest.raises(synod.AbortedError, match="wrong token"):
        synod.Client(synod_agent.replace("tcp://", "tcp://x")).transactional(lambda: None)()
    monkeypatch.setattr(_agent, "VERSION", 7)
    with pytest.raises(synod.AbortedError, match=r"version 7 .* version 6"):
        synod.Client().transactional(lambda: None)()


@pytest.mark.parametrize("seq", [1, None])
def test_mismatched_reply_to_the_commit_is_resolved_on_a_new_connection(proxy, pool, balances, seq):
    proxy.on_reply["end"] = lambda reply: reply.update(seq=seq, error="failed", message="stale", status=500)
    with synod.Client(proxy.address).transaction() as txn:
        enlist(pool).execute(DEBIT)
        gtid = txn.gtid
    assert proxy.ops[-4:] == ["end", "hello", "authenticate", "resolve"]
    assert (txn.outcome, txn.gtid, balances()) == ("committed", gtid, [90])


def test_connection_with_a_mismatched_reply_is_not_reused(proxy, run_async):
    async def main(*_):
        client = synod.AsyncClient(proxy.address)
        with pytest.raises(synod.RetryableError, match="got a reply with the number 1"):
            async with client.transaction() as txn:
                await txn.lock("mismatch")
        async with client.transaction():
            pass

    proxy.on_reply["lock"] = lambda reply: reply.update(seq=1)
    run_async(main)
    assert proxy.ops[-5:] == ["lock", "hello", "authenticate", "begin", "end"]


def test_address_with_parameters_is_rejected():
    client = synod.Client("tcp://token@127.0.0.1:1?tls=true")
    with pytest.raises(synod.UsageError, match="for TLS, use tls://"), client.transaction():
        pass


def test_request_far_beyond_the_limit_is_named_and_not_retried(synod_agent):
    attempts = []

    @synod.Client().transactional
    def work():
        attempts.append(None)
        synod.Transaction.current().lock("x" * (32 << 20))

    with pytest.raises(synod.AbortedError, match="at most 2097152 bytes") as raised:
        work()
    assert len(attempts) == 1
    assert not isinstance(raised.value, synod.RetryableError)


def test_agent_must_prove_that_it_knows_the_token(monkeypatch):
    monkeypatch.setattr("secrets.token_hex", lambda _: VECTOR["sdk_nonce"])
    received = []

    def impersonate(listener):
        with listener.accept()[0].makefile("rw") as stream:
            for reply in ({"nonce": VECTOR["agent_nonce"]}, {"proof": VECTOR["sdk_proof"]}):
                received.append(json.loads(stream.readline()))
                print(json.dumps(reply | {"seq": len(received)}), file=stream, flush=True)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=impersonate, args=[listener]).start()
        client = synod.Client(f"tcp://{VECTOR['token']}@127.0.0.1:{listener.getsockname()[1]}")
        with pytest.raises(synod.UsageError, match="does not know the token"), client.transaction():
            pass
    assert received[1]["proof"] == VECTOR["sdk_proof"]


def test_tls_admits_only_the_agents_own_identity(empty_database_url, tmp_path, monkeypatch):
    binary = os.environ["SYNOD_BINARY"]
    for command in ("init shop", "issue service orders --host 127.0.0.1", "issue service other"):
        subprocess.run([binary, "cert", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    arguments = ["agent", "--name=orders", "--database", empty_database_url]
    arguments += ["--listen=127.0.0.1:0", "--tls-dir=certs/service/orders"]
    with subprocess.Popen([binary, *arguments], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as agent:
        try:
            address = agent.stdout.readline().split()[1]
            # One client serves both, because it reads the files for each connection.
            client = synod.Client(address)
            for identity, message in (("orders", "has no coordinator"), ("other", "cannot reach the agent")):
                monkeypatch.setenv("SYNOD_TLS_DIR", str(tmp_path / "certs/service" / identity))
                with pytest.raises(synod.AbortedError, match=message), client.transaction(timeout=3):
                    pass
        finally:
            agent.terminate()


def test_dev_agent_without_a_database_runs_a_temporary_one(monkeypatch):
    monkeypatch.setenv("DATABASE_URL", "the user's own")
    with pytest.raises(synod.UsageError, match="DATABASE_URL is set"), dev_agent():
        pass
    monkeypatch.delenv("DATABASE_URL")
    with dev_agent(), ConnectionPool(os.environ["DATABASE_URL"]) as pool, synod.Client().transaction():
        register(pool)
        enlist(pool).execute("CREATE TABLE orders ()")
    assert "DATABASE_URL" not in os.environ


def test_nested_failure_prevents_the_commit(synod_agent):
    client = synod.Client()

    @client.transactional
    def outer():
        with pytest.raises(ZeroDivisionError):
            client.transactional(lambda: 1 / 0)()

    with pytest.raises(synod.UsageError, match="an earlier error was ignored"):
        outer()


def test_conflict_in_a_task_group_is_retried(synod_agent):
    errors = [ExceptionGroup("tasks", [synod.RetryableError("a conflict")])]

    @synod.Client().transactional(max_attempts=2)
    def work():
        if errors:
            raise errors.pop()

    work()


def test_called_view_cannot_commit_on_its_own(synod_agent):
    app = SynodMiddleware(synod.Client().transactional(lambda environ, start_response: []), joins=["POST /"])
    with pytest.raises(synod.UsageError, match="`join`"):
        app({"REQUEST_METHOD": "POST", "HTTP_SYNOD_CONTEXT_BIN": "any"}, print)


def test_blocking_client_rejects_async_work(synod_agent):
    async def work():
        pass

    with pytest.raises(synod.UsageError, match="needs a plain function"):
        synod.Client().transactional(work)()


def test_trace_context_reaches_a_call(synod_agent, monkeypatch):
    parent = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    monkeypatch.setattr("synod._initiator.trace_headers", lambda: parent)
    with pytest.raises(synod.AbortedError), synod.Client().transaction() as txn, txn.call("GET", "http://a/") as call:
        headers = call.headers
    assert headers["traceparent"].startswith(parent["traceparent"][:35])
