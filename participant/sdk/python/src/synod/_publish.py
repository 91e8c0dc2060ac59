"""Publishing is one SQL statement, so it needs no agent and works in any local transaction."""

import json
from collections.abc import Mapping
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID

from ._database import EngineName
from ._errors import UsageError
from ._tracing import trace_headers


class PublishOptions(TypedDict, total=False):
    key: str
    """Messages with the same topic and key are delivered in the order of their commits."""
    headers: Mapping[str, str]
    deliver_at: datetime
    encoder: type[json.JSONEncoder]
    """Encodes a body other than bytes or str. By default, UUIDs, decimals, dates and times become strings."""
    schema: str
    """The PostgreSQL schema of Synod's tables, if it is not `synod`."""


class _DefaultEncoder(json.JSONEncoder):
    def default(self, value: object) -> str:
        # Most consumers would read a JSON number as a float, and round a decimal.
        if isinstance(value, UUID | Decimal):
            return str(value)
        if isinstance(value, date | time):
            return value.isoformat()
        raise TypeError(f"cannot encode a {type(value).__name__} as JSON; convert it, or give `publish` an `encoder`")


def encode_message(body: object, options: PublishOptions) -> tuple[bytes, dict[str, str]]:
    """Check the arguments of `publish`, and return the message's body and headers."""
    if unknown := options.keys() - PublishOptions.__optional_keys__:
        raise TypeError(f"unexpected keyword arguments: {sorted(unknown)}")
    encoder = options.get("encoder", _DefaultEncoder)
    if not (isinstance(encoder, type) and issubclass(encoder, json.JSONEncoder)):
        raise TypeError(f"`encoder` must be a subclass of json.JSONEncoder, not {encoder!r}")
    headers = trace_headers()
    if not isinstance(body, bytes | str):
        body = json.dumps(body, cls=encoder, allow_nan=False)
        headers["content-type"] = "application/json"
    if (due := options.get("deliver_at")) and due.tzinfo is None:
        raise UsageError("`deliver_at` needs a time zone")
    return body.encode() if isinstance(body, str) else body, {**headers, **options.get("headers", {})}


def publish_statement(
    engine: EngineName, placeholder: str, topic: str, body: object, options: PublishOptions
) -> tuple[str, dict[str, Any]]:
    """Return the SQL and its parameters. `placeholder` formats a parameter's name for the driver."""
    data, headers = encode_message(body, options)
    due = options.get("deliver_at")
    values = {
        "topic": topic,
        # aiomysql 0.3 cannot send bytes with PyMySQL 1.2.
        "body": data.hex() if engine == "mysql" else data,
        "key": options.get("key"),
        "headers": json.dumps(headers),
        "due": due.astimezone(UTC).replace(tzinfo=None) if due and engine == "mysql" else due,
    }
    names = [placeholder.format(name) for name in values]
    if engine == "mysql":
        return "CALL synod_publish({}, UNHEX({}), {}, {}, {})".format(*names), values
    schema = options.get("schema", "synod").replace('"', '""')
    types = ("text", "bytea", "text", "jsonb", "timestamptz")
    arguments = ", ".join(f"CAST({name} AS {type})" for name, type in zip(names, types, strict=True))
    return f'SELECT "{schema}".publish({arguments})', values
