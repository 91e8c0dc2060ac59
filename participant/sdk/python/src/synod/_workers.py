"""Pulls messages, confirms and cancels from the agent. A waiting worker holds no database connection."""

import base64
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from ._agent import POLL_TIMEOUT, RECONNECT_DELAY, Agent, Channel, Reply, to_milliseconds
from ._database import check_opening
from ._enlistment import logger
from ._errors import SynodError
from ._scope import Kind, Scope
from ._tracing import continue_trace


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


def decode_message(message: Reply) -> Message:
    time_ms = message["time_ms"]
    return Message(
        key=base64.b64decode(message["key"]),
        body=base64.b64decode(message["body"]),
        time=None if time_ms is None else datetime.fromtimestamp(time_ms / 1000, UTC),
        **{name: message[name] for name in ("source", "id", "topic", "headers", "attempt")},
    )


@dataclass(frozen=True)
class Subscription:
    fields: dict[str, str | None]
    handle: Callable[[Reply], Awaitable[object]]
    concurrency: int
    timeout: float | None


class Worker:
    def __init__(self, agent: Agent, subscription: Subscription, is_first: bool) -> None:
        self._agent, self._subscription, self._logs_outages = agent, subscription, is_first
        self._is_stopping = False
        self._waiting: Channel | None = None
        # Whether the first attempt to subscribe has ended.
        self.has_started = False

    async def run(self) -> None:
        fields = {**self._subscription.fields, "timeout_ms": to_milliseconds(self._subscription.timeout)}
        while not self._is_stopping:
            try:
                channel, _ = await self._agent.open("subscribe", POLL_TIMEOUT, **fields)
            except SynodError as error:
                if self._logs_outages and not self.has_started:
                    logger.warning("cannot subscribe to %s; retrying: %s", self._subscription.fields, error)
                self.has_started = True
            else:
                self.has_started = True
                await self._serve(channel)
            await self._agent.runtime.sleep(0 if self._is_stopping else RECONNECT_DELAY)

    def stop(self) -> None:
        """Let a running handler finish."""
        self._is_stopping = True
        if channel := self._waiting:
            channel.stream.close()

    async def _serve(self, channel: Channel) -> None:
        try:
            while True:
                self._waiting = channel
                if self._is_stopping:
                    return
                reply = await channel.request("next", POLL_TIMEOUT)
                self._waiting = None
                if job := reply.get("message") or reply.get("step"):
                    kind: Kind = "step" if "step" in reply else "consumer"
                    database = self._subscription.fields["database"]
                    await self._handle(Scope(self._agent, channel, kind, reply, handler_database=database), job)
        except SynodError as error:
            if self._logs_outages and not self._is_stopping:
                logger.warning("reconnecting to the agent: %s", error)
        finally:
            channel.stream.close()

    async def _handle(self, scope: Scope, job: Reply) -> None:
        try:
            await run_job(scope, self._subscription, job)
        except BaseException as error:
            if self._agent.runtime.stops_worker(error):
                raise
            logger.warning("the handler of %s failed", job["id"], exc_info=True)
            await scope.end(error)
        else:
            await scope.after_commit()
            await scope.end()


async def run_job(scope: Scope, subscription: Subscription, job: Reply) -> None:
    """Run the handler of a message, confirm or cancel, and commit its local transaction."""
    check_opening()
    with continue_trace(job["headers"]):
        async with scope.activate():
            await subscription.handle(job)
        await scope.prepare()
