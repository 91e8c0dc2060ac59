"""The agent's replies. Each is parsed here, once; `participant/sdk/protocol.md` says which reply has which field."""

import base64
import io
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal

# A JSON object of the protocol.
Fields = dict[str, Any]

BarrierReason = Literal["cancelled", "confirmed", "not_tried", "mismatch", "expired"]
Reason = Literal["deadline", "overlap", "deadlock", "sibling", "overload"] | BarrierReason


@dataclass(frozen=True, kw_only=True)
class Message:
    source: str
    id: str
    """Unique within the source. Use it as the idempotency key of effects outside the database."""
    topic: str
    key: bytes
    body: bytes
    headers: Mapping[str, str]
    time: datetime | None
    attempt: int

    def json(self) -> Any:
        return json.loads(self.body)


@dataclass(slots=True, kw_only=True)
class StepJob:
    """A confirm or a cancel. `input` and `output` are JSON."""

    id: str
    phase: str
    key: str
    input: str
    output: str
    headers: Mapping[str, str]


@dataclass(slots=True, kw_only=True)
class Scripts:
    """The statements that begin and end a local transaction."""

    database: str
    engine: str
    begin: list[str]
    end: list[str]
    rollback: Sequence[str] = ()
    compound: bool = False
    receipt: str | None = None


@dataclass(slots=True, kw_only=True)
class Reply:
    error: Literal["retry", "failed", "in_doubt"] | None = None
    status: int = 500
    message: str = ""
    reason: Reason | None = None

    nonce: str = ""
    proof: str = ""

    # Of a reply that opens a scope.
    gtid: str = ""
    timeout_ms: int = 0
    lock_timeout_ms: int | None = None
    branches: Mapping[str, Scripts | None] = field(default_factory=dict)
    rejected: Sequence[str] = ()
    messages: list[Message] = field(default_factory=list)
    step: StepJob | None = None

    # Of the replies within a scope.
    scripts: Scripts | None = None
    end: list[str] = field(default_factory=list)
    call: str = ""
    headers: dict[str, str] = field(default_factory=dict)
    id: str = ""
    key: str = ""
    token: str = ""
    delay_ms: int | None = None

    # Of the replies that report how a scope has ended.
    ran_step: bool | None = None
    visible: bool = False
    ticket: str | None = None
    outcome: Literal["committed", "aborted"] | None = None
    output: str | None = None


def size_of_bodies(fields: Fields) -> int:
    """Return how many bytes follow a reply's line."""
    return sum(message["body_bytes"] for message in fields.get("messages", ()))


def parse_reply(fields: Fields, bodies: bytes = b"") -> Reply:
    known = _known_fields(Reply, fields)
    if "engine" in fields:
        known["scripts"] = _parse_scripts(fields)
    if offers := fields.get("branches"):
        known["branches"] = {name: scripts and _parse_scripts(scripts) for name, scripts in offers.items()}
    if messages := fields.get("messages"):
        reader = io.BytesIO(bodies)
        known["messages"] = [_parse_message(message, reader) for message in messages]
    if step := fields.get("step"):
        known["step"] = StepJob(**_known_fields(StepJob, step))
    return Reply(**known)


def _parse_scripts(fields: Fields) -> Scripts:
    return Scripts(**_known_fields(Scripts, fields))


def _parse_message(fields: Fields, bodies: io.BytesIO) -> Message:
    time_ms = fields["time_ms"]
    return Message(
        key=base64.b64decode(fields["key"]),
        body=bodies.read(fields["body_bytes"]),
        time=None if time_ms is None else datetime.fromtimestamp(time_ms / 1000, UTC),
        **{name: fields[name] for name in ("source", "id", "topic", "headers", "attempt")},
    )


def _known_fields(kind: type[Reply | Scripts | StepJob], fields: Fields) -> Fields:
    """Omit the fields that a later agent has added."""
    return {name: value for name, value in fields.items() if name in kind.__dataclass_fields__}
