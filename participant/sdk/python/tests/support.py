import contextlib
import json
import os
import socket
import socketserver
import subprocess
import threading
import time
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest
import uvicorn
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import synod.httpx
from synod.sqlalchemy import register

# With `pymysql` or `mysqlclient`, the agent and the table `accounts` are in MYSQL_URL. This is for Django's tests.
DJANGO_DRIVER = os.environ.get("DJANGO_DRIVER", "psycopg")
IS_MYSQL = DJANGO_DRIVER != "psycopg"

# Matches the error for a statement that is not enlisted.
UNENLISTED = "enlist.*outside"
ENCLOSED = "a scope was opened inside a local transaction"

DEBIT = "UPDATE accounts SET balance = balance - 10 WHERE id = 1"
OPEN_ACCOUNT = "INSERT INTO accounts (balance) VALUES (5)"
RAW_TRANSACTIONS = [["BEGIN", DEBIT], ["ROLLBACK AND CHAIN", DEBIT, "COMMIT"]]
FAILING = "SELECT * FROM no_such_table"

WITHHOLD = object()

PAGES = Path(__file__).parents[4] / "coordinator/docs/develop"


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]
    version: Mapped[int] = mapped_column(server_default="0", onupdate=text("accounts.version + 1"))


class Abort(Exception):
    pass


class AgentProxy(socketserver.ThreadingTCPServer):
    """Records the requests to an agent.

    A function in `on_request` or `on_reply` may change or delay the messages of its `op`, or return `WITHHOLD`.
    """

    daemon_threads = True

    def __init__(self, address):
        super().__init__(("127.0.0.1", 0), None)
        self.agent = urlsplit(address)
        self.address = f"tcp://{self.agent.username}@127.0.0.1:{self.server_address[1]}"
        self.ops = []
        self.requests = {}
        self.on_request = {}
        self.on_reply = {}
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def set_lock_timeout(self, milliseconds):
        self.on_reply["begin"] = lambda reply: reply.update(lock_timeout_ms=milliseconds)

    def edit_end_script(self, edit):
        """Call `edit` with each script that prepares a branch, whether it is offered or requested."""

        def edit_offers(reply):
            for scripts in filter(None, reply.get("branches", {}).values()):
                edit(scripts["end"])

        self.on_reply.update(begin=edit_offers, branch=lambda reply: edit(reply["end"]))

    def finish_request(self, application, _):
        with socket.create_connection((self.agent.hostname, self.agent.port)) as agent, agent.makefile() as lines:
            for request in map(json.loads, application.makefile("rb")):
                op = request["op"]
                self.ops.append(op)
                self.requests[op] = request
                if self._forward(request, self.on_request.get(op), agent):
                    self._forward(json.loads(lines.readline()), self.on_reply.get(op), application)

    def _forward(self, message, intercept, receiver):
        if intercept and intercept(message) is WITHHOLD:
            return False
        receiver.sendall(json.dumps(message).encode() + b"\n")
        return True

    def server_close(self):
        self.shutdown()
        super().server_close()


def registered_engine(url, driver="postgresql+psycopg"):
    create = create_async_engine if "async" in driver else create_engine
    engine = create(make_url(url).set(drivername=driver), pool_size=3, max_overflow=0)
    register(engine)
    return engine


def django_database(url):
    """Return an entry of Django's DATABASES."""
    parts = urlsplit(url)
    return {
        "ENGINE": "django.db.backends.mysql" if IS_MYSQL else "django.db.backends.postgresql",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.hostname,
        "PORT": parts.port,
    }


@contextlib.contextmanager
def running(command, **options):
    """Run a process, and kill it at the end of the block."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(condition):
    ends_at = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < ends_at
        time.sleep(0.02)


def conflict():
    raise synod.RetryableError("a conflict")


def call_unavailable_service():
    """Make the current transaction abort with a retryable error, after its branches have been prepared."""
    with synod.Transaction.current().call("POST", "http://unavailable/") as call:
        call.complete(503, {})


def assert_cannot_begin(client):
    with pytest.raises(synod.UsageError, match=ENCLOSED), client.transaction():
        raise Abort


def assert_can_begin(client):
    with client.transaction() as txn:
        pass
    assert txn.outcome == "committed"


def wsgi_client(app):
    """Return a client that calls a WSGI application in the caller's own thread."""
    return httpx.Client(base_url="http://accounts", transport=synod.httpx.Transport(httpx.WSGITransport(app)))


@contextlib.contextmanager
def serve(app):
    """Run an ASGI application, and yield a client for it. On exit, wait for its background tasks."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=server.run, args=[[listener]])
        thread.start()
        try:
            # uvicorn closes a connection after an exception, which would race with its reuse.
            headers = {"connection": "close"}
            with httpx.Client(base_url=url, headers=headers, transport=synod.httpx.Transport(), timeout=120) as http:
                yield http
        finally:
            server.should_exit = True
            thread.join()
