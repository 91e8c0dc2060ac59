"""Pulls messages, confirms and cancels from the agent. A waiting worker holds no database connection."""

import time
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ._agent import POLL_TIMEOUT, RECONNECT_DELAY, TIMEOUT, Agent, Channel, to_milliseconds
from ._context import enclosing_transactions
from ._enlistment import logger
from ._errors import SynodError
from ._hung_handlers import RunningHandlers, Watchdog
from ._initiator import run_attempt
from ._opening import check_opening
from ._reply import Fields, Message, Reply, StepJob
from ._scope import Kind, Scope
from ._tracing import continue_trace

# How many seconds pass between two checks of whether the workers have started or stopped.
STATE_POLL_DELAY = 0.01

# The messages of one local transaction, or a confirm or cancel.
Job = list[Message] | StepJob


@dataclass(frozen=True)
class Subscription:
    fields: dict[str, str | None]
    handle: Callable[[Any], Awaitable[object]]
    concurrency: int
    timeout: float | None
    is_batch: bool = False
    is_transactional: bool = False
    running: RunningHandlers = field(default_factory=RunningHandlers)

    def request(self) -> Fields:
        """Return the fields of `subscribe`."""
        fields: Fields = {**self.fields, "timeout_ms": to_milliseconds(self.timeout)}
        if self.is_batch:
            fields["batch"] = True
        if self.is_transactional:
            fields["transactional"] = True
        return fields

    def open_scope(self, agent: Agent, channel: Channel, opening: Reply) -> Scope:
        kind: Kind = "step" if "step" in self.fields else "initiator" if self.is_transactional else "consumer"
        return Scope(agent, channel, kind, opening, handler_database=self.fields["database"], is_job=True)


class _ReplacedError(Exception):
    """Ends the thread or task of a hung handler that has returned at last."""


class Worker:
    """Runs one handler at a time. `spawn` calls its `run` in a new thread or task, and again if a handler hangs."""

    def __init__(
        self, agent: Agent, subscription: Subscription, spawn: Callable[[Worker], None], *, is_first: bool
    ) -> None:
        self._agent = agent
        self._subscription = subscription
        self._spawn = spawn
        self._logs_outages = is_first
        self._is_stopping = False
        self._channel: Channel | None = None
        # Whether the first attempt to subscribe has ended.
        self.has_started = False
        # False once the worker has ended, and while it has only a hung handler.
        self.is_active = False

    def start(self) -> None:
        self.is_active = True
        self._spawn(self)

    async def run(self) -> None:
        # The workers may have been started inside a local transaction.
        enclosing_transactions.set(())
        try:
            while not self._is_stopping:
                await self._subscribe_and_serve()
                await self._agent.runtime.sleep(0 if self._is_stopping else RECONNECT_DELAY)
        except _ReplacedError:
            return
        except BaseException:
            self.is_active = False
            raise
        self.is_active = False

    def stop(self) -> None:
        """Let a running handler finish."""
        self._is_stopping = True
        if channel := self._channel:
            channel.stop_polling()

    async def _subscribe_and_serve(self) -> None:
        try:
            channel, _ = await self._agent.open("subscribe", POLL_TIMEOUT, **self._subscription.request())
        except SynodError as error:
            if self._logs_outages and not self.has_started:
                logger.warning("cannot subscribe to %s; retrying: %s", self._subscription.fields, error)
            self.has_started = True
        else:
            self.has_started = True
            await self._serve(channel)

    async def _serve(self, channel: Channel) -> None:
        self._channel = channel
        reply = Reply()
        try:
            while (job := reply.messages or reply.step) or not self._is_stopping:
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
        running = self._subscription.running
        is_replaced = False

        def on_hang(may_replace: bool) -> None:
            nonlocal is_replaced
            is_replaced = may_replace
            if may_replace:
                self._spawn(self)
            else:
                self.is_active = False

        watchdog = Watchdog(running, scope, _describe(job), on_hang)

        async def handle() -> None:
            with running.admitting(_identities_of(job), scope):
                async with watchdog.watch():
                    await self._subscription.handle(job)
                    # The commit would do this too, but its wait for the pool would have no watchdog.
                    scope.enlist_recorder()

        failure = await self._run_job(scope, job, handle)
        if is_replaced:
            raise _ReplacedError
        self.is_active = True
        if scope.kind == "initiator":
            return Reply()
        if failure is not None:
            return await scope.end(failure)
        await scope.after_commit()
        return await scope.end(asks_for_job=not self._is_stopping)

    async def _run_job(self, scope: Scope, job: Job, handle: Callable[[], Awaitable[object]]) -> BaseException | None:
        """Return the handler's error, after logging it."""
        try:
            await run_job(scope, job, handle)
        except BaseException as error:
            if self._agent.runtime.stops_worker(error):
                raise
            logger.warning("the handler of %s failed", _describe(job), exc_info=True)
            return error
        return None


async def start_workers(agent: Agent, workers: list[Worker]) -> None:
    """Return when each worker has subscribed, or has failed to and keeps trying."""
    for worker in workers:
        worker.start()
    ends_at = time.monotonic() + TIMEOUT
    while not all(worker.has_started for worker in workers) and time.monotonic() < ends_at:
        await agent.runtime.sleep(STATE_POLL_DELAY)


async def stop_workers(agent: Agent, workers: list[Worker]) -> None:
    """Wait for the running handlers, except those that hang."""
    for worker in workers:
        worker.stop()
    while any(worker.is_active for worker in workers):
        await agent.runtime.sleep(STATE_POLL_DELAY)


async def run_job(scope: Scope, job: Job, handle: Callable[[], Awaitable[object]]) -> None:
    """Run the handler of messages, a confirm or a cancel, and commit. This ends only an initiator's scope."""
    await check_opening(scope.agent.runtime)
    with continue_trace(_trace_headers_of(job)):
        if scope.kind == "initiator":
            try:
                async with run_attempt(scope):
                    await handle()
            finally:
                scope.progress.finish()
            return
        async with scope.activate():
            await handle()
        await scope.prepare()


def _identities_of(job: Job) -> list[Hashable]:
    return [(message.source, message.id) for message in job] if isinstance(job, list) else [job.key]


def _describe(job: Job) -> str:
    if not isinstance(job, list):
        return job.id
    return job[0].id if len(job) == 1 else f"a batch of {len(job)} messages of {job[0].topic}"


def _trace_headers_of(job: Job) -> Mapping[str, str]:
    """A span has one parent, so a batch continues a trace only if all of its messages have the same."""
    if not isinstance(job, list):
        return job.headers
    parents = {message.headers.get("traceparent") for message in job}
    return job[0].headers if len(parents) == 1 else {}
