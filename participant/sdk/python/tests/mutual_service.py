"""A blocking service that updates its own row, and then calls its peer. `test_request_threads.py` runs two of them."""

import os
import time
from pathlib import Path

import fastapi
import flask
import httpx
from psycopg_pool import ConnectionPool

import synod.fastapi
import synod.flask
import synod.httpx
import synod.psycopg

client = synod.Client()
pool = ConnectionPool(os.environ["DATABASE_URL"], min_size=5, open=True)
synod.psycopg.register(pool)
peer = httpx.Client(base_url=os.environ["PEER"], transport=synod.httpx.Transport(), timeout=120)


def book(key: str, amount: int) -> None:
    synod.Transaction.current().independent_by(key)
    synod.psycopg.enlist(pool).execute("INSERT INTO accounts (balance) VALUES (%s)", [amount])


def debit_and_call(path: str) -> None:
    book("debit", -1)
    peer.post(path).raise_for_status()


def wait_until(start: float) -> None:
    """Let the burst take all threads of both services before its first call."""
    time.sleep(max(start - time.time(), 0))


@client.transactional(deadline=100, max_attempts=100)
def transfer() -> None:
    debit_and_call("/credit")


fastapi_app = fastapi.FastAPI()
fastapi_app.router.route_class = synod.fastapi.SynodRoute
fastapi_app.add_middleware(synod.fastapi.SynodMiddleware, allow_unrouted_joins=True)


@fastapi_app.post("/transfer")
def transfer_with_fastapi(start: float) -> None:
    wait_until(start)
    transfer()


@fastapi_app.post("/credit")
@client.join
def credit_with_fastapi() -> None:
    book("credit", 1)


@fastapi_app.post("/optional")
@client.join(mode="optional")
def transfer_or_credit(start: float | None = None) -> None:
    if start is None:
        book("credit", 1)
    else:
        wait_until(start)
        debit_and_call("/optional")


flask_app = flask.Flask(__name__)
flask_app.wsgi_app = synod.flask.SynodMiddleware(flask_app, allow_unrouted_joins=True)


@flask_app.post("/transfer")
def transfer_with_flask() -> str:
    wait_until(float(flask.request.args["start"]))
    transfer()
    return ""


@flask_app.post("/deadlock")
def transfer_together_with_the_peer() -> dict[str, float | bool]:
    """Wait until both services have left a file in a directory, so that neither is free to serve the other's call."""
    arrivals = Path(flask.request.args["arrivals"])
    (arrivals / str(os.getpid())).touch()
    while len(list(arrivals.iterdir())) < 2:
        time.sleep(0.01)
    began_at = time.monotonic()
    try:
        client.transactional(deadline=float(flask.request.args["deadline"]))(debit_and_call)("/credit")
    except synod.DeadlineExceededError:
        return {"has_expired": True, "duration": time.monotonic() - began_at}
    return {"has_expired": False, "duration": time.monotonic() - began_at}


@flask_app.post("/credit")
@client.join
def credit_with_flask() -> str:
    book("credit", 1)
    return ""
