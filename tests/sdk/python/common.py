"""What the blocking and the async adapter share. `../README.md` specifies an adapter."""

import os
import urllib.error
import urllib.request
from collections.abc import Sequence
from typing import Any

from pymysql.constants import CLIENT
from sqlalchemy import URL, String, make_url
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from stack import DRIVER

import synod

LISTEN = os.environ["LISTEN"]
PEER = os.environ["PEER"]
URLS = {"a": os.environ["DATABASE_A"], "b": os.environ["DATABASE_B"]}
POOL_SIZE = 3
MULTI_STATEMENTS = "MULTI_STATEMENTS" in os.environ

# The options of `join`, by path.
JOINING_ROUTES = {
    "/join": {},
    "/optional/join": {"mode": "optional"},
    "/read/join": {"mode": "read_only"},
    "/stale/join": {"mode": "read_only", "stale_reads": True},
}


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id: Mapped[str] = mapped_column(String(100), primary_key=True)


def sqlalchemy_url(database: str) -> URL:
    dialect = "mysql" if "mysql" in DRIVER else "postgresql"
    url = make_url(URLS[database]).set(drivername=f"{dialect}+{DRIVER}")
    # aiomysql always enables them.
    if DRIVER == "pymysql" and MULTI_STATEMENTS:
        return url.update_query_dict({"client_flag": str(CLIENT.MULTI_STATEMENTS)})
    return url


def options(body: dict[str, Any]) -> dict[str, Any]:
    chosen = {name: body[name] for name in ("max_attempts", "skip_visibility_wait") if name in body}
    if "deadline_ms" in body:
        chosen["deadline"] = body["deadline_ms"] / 1000
    return chosen


def copies(op: dict[str, Any]) -> list[synod.OutgoingMessage]:
    """Return the messages of an operation `publish` that has a `count`."""
    return [synod.OutgoingMessage(op.get("topic", "events"), op["publish"], key=op["key"])] * int(op["count"])


def insert(id: str) -> str:
    return f"INSERT INTO ledger VALUES ('{id}')"


def probe() -> None:
    try:
        urllib.request.urlopen(f"{PEER}/probe", b"").close()
    except urllib.error.HTTPError:
        raise RuntimeError("the work failed") from synod.RetryableError("the peer is unavailable")


class Undo(Exception):
    """Rolls a local transaction back."""


def failure(error: BaseException, attempts: Sequence[Any] = ()) -> dict[str, object]:
    """Describe an error. If a transaction has begun, its object has the outcome, whatever the error is."""
    details = {"message": repr(error), "status": getattr(error, "status", 500)}
    if attempts and (txn := attempts[0]).outcome != "aborted":
        return details | {"outcome": txn.outcome, "gtid": txn.gtid, "visible": txn.visible}
    outcomes = {
        synod.InDoubtError: "in_doubt",
        synod.RetryableError: "retry",
        synod.DeadlineExceededError: "deadline",
        synod.OverlapError: "overlap",
    }
    outcome = next((name for kind, name in outcomes.items() if isinstance(error, kind)), "aborted")
    if isinstance(error, synod.BarrierError):
        outcome = error.reason
    return details | {"outcome": outcome, "reason": getattr(error, "reason", None)}


def reset(client: synod.Client | synod.AsyncClient) -> dict[str, str]:
    client.close()
    client._agent._failure_count = 0
    return {"outcome": "committed"}
