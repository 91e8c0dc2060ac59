import contextlib
import json
import os
import socket
import socketserver
import subprocess
import threading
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

DEBIT = "UPDATE accounts SET balance = balance - 10 WHERE id = 1"
OPEN_ACCOUNT = "INSERT INTO accounts (balance) VALUES (5)"
RAW_TRANSACTIONS = [["BEGIN", DEBIT], ["ROLLBACK AND CHAIN", DEBIT, "COMMIT"]]
FAILING = "SELECT * FROM no_such_table"

in_one_phase = pytest.mark.parametrize("phases", [1], indirect=True)
in_both_ways = pytest.mark.parametrize("phases", [1, 2], indirect=True)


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
    """Records the requests to an agent. A function in `on_reply` may change or delay the replies to its `op`."""

    daemon_threads = True

    def __init__(self, address):
        super().__init__(("127.0.0.1", 0), None)
        self.agent = urlsplit(address)
        self.address = f"tcp://{self.agent.username}@127.0.0.1:{self.server_address[1]}"
        self.ops = []
        self.replies = {}
        self.on_reply = {}
        # Whether the agent has declined to let the application commit, as it does for a slow transaction.
        self.has_declined = False
        # Whether that has kept a function in `on_reply` from injecting its fault.
        self.has_missed_reply = False
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()

    def replace_commit(self, sql):
        self.on_reply["end"] = lambda reply: reply.update(commit={name: [sql] for name in reply["commit"]})

    def finish_request(self, application, _):
        with socket.create_connection((self.agent.hostname, self.agent.port)) as agent, agent.makefile() as lines:
            for request in application.makefile("rb"):
                op = json.loads(request)["op"]
                self.ops.append(op)
                agent.sendall(request)
                reply = self.replies[op] = json.loads(lines.readline())
                has_committed = b"holds_connections" in request and "commit" not in reply and "error" not in reply
                if has_committed or (op == "one_phase" and not reply):
                    self.has_declined = True
                    self.has_missed_reply |= op in self.on_reply
                elif op in self.on_reply:
                    self.on_reply[op](reply)
                application.sendall(json.dumps(reply).encode() + b"\n")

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


def conflict():
    raise synod.RetryableError("a conflict")


def call_unavailable_service():
    """Make the current transaction abort with a retryable error, after its branches have been prepared."""
    with synod.Transaction.current().call("POST", "http://unavailable/") as call:
        call.complete(503, {})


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
