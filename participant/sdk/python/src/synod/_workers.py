"""Pulls messages, confirms and cancels from the agent. A waiting worker holds no database connection."""

import base64
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from ._agent import POLL_TIMEOUT, RECONNECT_DELAY, Agent, Channel, Reply, to_milliseconds
from ._context import enclosing_transactions
from ._enlistment import logger
from ._errors import SynodError
from ._opening import check_opening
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


def _decode_message(message: Reply) -> Message:
    time_ms = message["time_ms"]
    return Message(
        key=base64.b64decode(message["key"]),
        time=None if time_ms is None else datetime.fromtimestamp(time_ms / 1000, UTC),
        **{name: message[name] for name in ("source", "id", "topic", "body", "headers", "attempt")},
    )


# The messages of one local transaction, or the field `step` of a reply.
Job = list[Message] | Reply


@dataclass(frozen=True)
class Subscription:
    fields: dict[str, str | None]
    handle: Callable[[Any], Awaitable[object]]
    concurrency: int
    timeout: float | None
    is_batch: bool = False

    def open_scope(self, agent: Agent, channel: Channel, opening: Reply) -> Scope:
        kind: Kind = "step" if "step" in self.fields else "consumer"
        return Scope(agent, channel, kind, opening, handler_database=self.fields["database"])


class Worker:
    def __init__(self, agent: Agent, subscription: Subscription, is_first: bool) -> None:
        self._agent, self._subscription, self._logs_outages = agent, subscription, is_first
        self._is_stopping = False
        self._channel: Channel | None = None
        # Whether the first attempt to subscribe has ended.
        self.has_started = False

    async def run(self) -> None:
        # The workers may have been started inside a local transaction.
        enclosing_transactions.set(())
        fields: Reply = {**self._subscription.fields, "timeout_ms": to_milliseconds(self._subscription.timeout)}
        if self._subscription.is_batch:
            fields["batch"] = True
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
        if channel := self._channel:
            channel.stop_polling()

    async def _serve(self, channel: Channel) -> None:
        self._channel = channel
        reply: Reply = {}
        try:
            while (job := _job_of(reply)) or not self._is_stopping:
                if job:
                    reply = await self._handle(self._subscription.open_scope(self._agent, channel, reply), job)
                else:
                    reply = await channel.request("next", POLL_TIMEOUT)
        except SynodError as error:
            if self._logs_outages and not self._is_stopping:
                logger.warning("reconnecting to the agent: %s", error)
        finally:
            channel.stream.close()

    async def _handle(self, scope: Scope, job: Job) -> Reply:
        """Return the reply to `end`, which may have the next job."""
        try:
            await run_job(scope, self._subscription, job)
        except BaseException as error:
            if self._agent.runtime.stops_worker(error):
                raise
            logger.warning("the handler of %s failed", _describe(job), exc_info=True)
            return await scope.end(error)
        await scope.after_commit()
        return await scope.end(asks_for_job=not self._is_stopping)


async def run_job(scope: Scope, subscription: Subscription, job: Job) -> None:
    """Run the handler of messages, a confirm or a cancel, and commit its local transaction."""
    await check_opening(scope.agent.runtime)
    with continue_trace(_trace_headers_of(job)):
        async with scope.activate():
            await subscription.handle(job)
        await scope.prepare()


def _job_of(reply: Reply) -> Job | None:
    messages = reply.get("messages")
    return [_decode_message(message) for message in messages] if messages else reply.get("step")


def _describe(job: Job) -> str:
    if not isinstance(job, list):
        return str(job["id"])
    return job[0].id if len(job) == 1 else f"a batch of {len(job)} messages of {job[0].topic}"


def _trace_headers_of(job: Job) -> Mapping[str, str]:
    """A span has one parent, so a batch continues a trace only if all of its messages have the same."""
    if not isinstance(job, list):
        return dict(job["headers"])
    parents = {message.headers.get("traceparent") for message in job}
    return job[0].headers if len(parents) == 1 else {}
