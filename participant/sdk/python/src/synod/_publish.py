"""Publishing is one SQL statement, so it needs no agent and works in any local transaction."""

import base64
import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from typing import Any, Self, TypedDict, cast
from uuid import UUID

from ._database import EngineName
from ._errors import UsageError
from ._hints import send_hint
from ._stand_in import StandIn
from ._tracing import trace_headers

# MySQL's drivers put each value in the statement's text. They escape it for the SQL mode that the server has last
# reported, which can be out of date after a stored routine. Base64 needs no escaping.
_MYSQL_TEXT = "CONVERT(FROM_BASE64({}) USING utf8mb4)"


class PublishManyOptions(TypedDict, total=False):
    encoder: type[json.JSONEncoder]
    """Encodes a body other than bytes or str. By default, UUIDs, decimals, dates and times become strings."""
    schema: str
    """The PostgreSQL schema of Synod's tables, if it is not `synod`."""


class PublishOptions(PublishManyOptions, total=False):
    key: str | bytes
    """Messages with the same topic and key are delivered in the order of their commits. Bytes must be UTF-8."""
    headers: Mapping[str, str]
    deliver_at: datetime


@dataclass(frozen=True)
class OutgoingMessage:
    """A message for `publish_many`. Its fields are the arguments of `publish`."""

    topic: str
    body: object
    _: KW_ONLY
    key: str | bytes | None = None
    headers: Mapping[str, str] | None = None
    deliver_at: datetime | None = None


class Publication:
    """The messages of one call of `publish` or `publish_many`.

    Unless it is empty, an integration runs its `statement`, and then calls `send_hint`. In test mode, it calls `record`
    instead.
    """

    def __init__(self, messages: list[tuple[str, object, PublishOptions]]) -> None:
        """Take the topic, the body and the options of each message."""
        self._messages = messages

    @classmethod
    def of_many(cls, messages: Iterable[OutgoingMessage], options: PublishManyOptions) -> Self:
        _check_keywords(options, PublishManyOptions.__optional_keys__)
        return cls([(message.topic, message.body, options_of(message, options)) for message in messages])

    def __len__(self) -> int:
        return len(self._messages)

    def statement(self, engine: EngineName, placeholder: str) -> tuple[str, dict[str, Any]]:
        """Return the SQL and its parameters. `placeholder` formats a parameter's name for the driver."""
        if len(self._messages) == 1:
            return _single_statement(engine, placeholder, *self._messages[0])
        name = placeholder.format("messages")
        values = {"messages": json.dumps([_array_element(*message) for message in self._messages])}
        if engine == "mysql":
            return f"CALL synod_publish_many({_MYSQL_TEXT.format(name)})", {"messages": _base64(values["messages"])}
        _, _, options = self._messages[0]
        return f"SELECT {_quoted_schema(options)}.publish_many(CAST(CAST({name} AS text) AS jsonb))", values

    def send_hint(self, database: str | None) -> None:
        """Wake the relay, in the background. `database` is the name at the agent, if it is known."""
        for topic in {topic for topic, _, options in self._messages if not options.get("deliver_at")}:
            send_hint(topic, database)

    def record(self, replacement: StandIn) -> Callable[[], None]:
        """Record all messages or none. Call the result if their local transaction or savepoint rolls back."""
        undo_actions: list[Callable[[], None]] = []

        def undo_all() -> None:
            for undo in undo_actions:
                undo()

        try:
            for message in self._messages:
                undo_actions.append(replacement.record(*message))
        except BaseException:
            undo_all()
            raise
        return undo_all


def options_of(message: OutgoingMessage, shared: PublishManyOptions) -> PublishOptions:
    own = {"key": message.key, "headers": message.headers, "deliver_at": message.deliver_at}
    return cast(PublishOptions, {**shared, **{name: value for name, value in own.items() if value is not None}})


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
    _check_keywords(options, PublishOptions.__optional_keys__)
    encoder = options.get("encoder", _DefaultEncoder)
    if not (isinstance(encoder, type) and issubclass(encoder, json.JSONEncoder)):
        raise TypeError(f"`encoder` must be a subclass of json.JSONEncoder, not {encoder!r}")
    headers = trace_headers()
    if not isinstance(body, bytes | str):
        body = json.dumps(body, cls=encoder, allow_nan=False)
        headers["content-type"] = "application/json"
    if (due := options.get("deliver_at")) and due.tzinfo is None:
        raise UsageError("`deliver_at` needs a time zone")
    return body.encode() if isinstance(body, str) else body, {**headers, **(options.get("headers") or {})}


def encode_key(options: PublishOptions) -> str | None:
    """Return a message's key as text. It may be a received message's key, or another value, such as a row's id."""
    key: object = options.get("key")
    if key is None or isinstance(key, str):
        return key
    return str(key, "utf-8") if isinstance(key, bytes | bytearray | memoryview) else str(key)


def _single_statement(
    engine: EngineName, placeholder: str, topic: str, body: object, options: PublishOptions
) -> tuple[str, dict[str, Any]]:
    data, headers = encode_message(body, options)
    due = options.get("deliver_at")
    values: dict[str, Any] = {
        "topic": topic,
        # aiomysql 0.3 cannot send bytes with PyMySQL 1.2.
        "body": data.hex() if engine == "mysql" else data,
        "key": encode_key(options),
        "headers": json.dumps(headers),
        "due": _naive_utc(due) if due and engine == "mysql" else due,
    }
    names = [placeholder.format(name) for name in values]
    if engine == "mysql":
        encoded = {name: _base64(values[name]) for name in ("topic", "key", "headers")}
        template = f"CALL synod_publish({_MYSQL_TEXT}, UNHEX({{}}), {_MYSQL_TEXT}, {_MYSQL_TEXT}, {{}})"
        return template.format(*names), values | encoded
    types = ("text", "bytea", "text", "jsonb", "timestamptz")
    arguments = ", ".join(f"CAST({name} AS {type})" for name, type in zip(names, types, strict=True))
    return f"SELECT {_quoted_schema(options)}.publish({arguments})", values


def _array_element(topic: str, body: object, options: PublishOptions) -> dict[str, object]:
    """Return a message as the SQL routine `publish_many` takes it."""
    data, headers = encode_message(body, options)
    element: dict[str, object] = {"topic": topic, "body": base64.b64encode(data).decode()}
    if key := encode_key(options):
        element["key"] = key
    if headers:
        element["headers"] = headers
    if "deliver_at" in options:
        element["deliver_at"] = _naive_utc(options["deliver_at"]).isoformat(" ", "microseconds")
    return element


def _base64(text: str | None) -> str | None:
    return None if text is None else base64.b64encode(text.encode()).decode()


def _check_keywords(options: Mapping[str, object], known: frozenset[str]) -> None:
    if unknown := options.keys() - known:
        raise TypeError(f"unexpected keyword arguments: {sorted(unknown)}")


def _naive_utc(moment: datetime) -> datetime:
    return moment.astimezone(UTC).replace(tzinfo=None)


def _quoted_schema(options: PublishOptions) -> str:
    return '"' + options.get("schema", "synod").replace('"', '""') + '"'
