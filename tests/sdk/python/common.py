"""What the blocking and the async adapter share. `../README.md` specifies an adapter."""

import os
from typing import Any

import synod
from sqlalchemy import String
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

INTEGRATION = os.environ["INTEGRATION"]
PEER = os.environ["PEER"]
URLS = {"a": os.environ["DATABASE_A"], "b": os.environ["DATABASE_B"]}


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "ledger"
    id: Mapped[str] = mapped_column(String(100), primary_key=True)


def sqlalchemy_url(database: str) -> str:
    driver = INTEGRATION.removeprefix("sqlalchemy-")
    dialect = "mysql" if "mysql" in driver else "postgresql"
    return f"{dialect}+{driver}://{URLS[database].partition('://')[2]}"


def options(body: dict[str, Any]) -> dict[str, Any]:
    return {"deadline": body.get("deadline_ms", 30_000) / 1000, "max_attempts": body.get("max_attempts")}


def failure(error: Exception) -> dict[str, str]:
    outcomes = {synod.InDoubtError: "in_doubt", synod.RetryableError: "retry", synod.DeadlineExceededError: "deadline"}
    outcome = next((name for kind, name in outcomes.items() if isinstance(error, kind)), "aborted")
    return {"outcome": error.reason if isinstance(error, synod.BarrierError) else outcome, "message": repr(error)}


def reset(client: synod.Client | synod.AsyncClient) -> dict[str, str]:
    client.close()
    client._agent._failure_count = 0
    return {"outcome": "committed"}
