"""Begins and commits global transactions, and repeats their work when the agent says so."""

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any

from ._agent import BEGIN_TIMEOUT, TIMEOUT, Agent, AgentLostError, Channel, repeat, to_milliseconds
from ._context import in_scope, incoming, require
from ._enlistment import logger
from ._errors import AbortedError, InDoubtError, RetryableError, SynodError, UsageError, after_step, from_reply
from ._io import Asyncio
from ._opening import check_opening
from ._outcome import Progress
from ._reply import Reply
from ._scope import END_GRACE, Scope
from ._tracing import trace_headers

# How many seconds to keep repeating `resolve`. The protocol prescribes this value.
RESOLVE_TIMEOUT = 30.0


class Initiator:
    """One request of the application for a transaction, with all its attempts.

    The caller must call `progress.finish` before it returns or raises.
    """

    def __init__(
        self,
        agent: Agent,
        *,
        labels: Mapping[str, str] | None = None,
        deadline: float | None = None,
        timeout: float | None = None,
        skip_visibility_wait: bool = False,
        function_name: str | None = None,
        arguments: Sequence[object] = (),
    ) -> None:
        self.progress = Progress()
        self._agent = agent
        self._labels = {key: str(value) for key, value in (labels or {}).items()}
        self._deadline = deadline
        self._timeout = timeout
        self._skips_visibility_wait = skip_visibility_wait
        self._function_name = function_name
        self._arguments = arguments
        self._began_at = time.monotonic()
        self._attempt_count = 0
        self._latest: Scope | None = None
        self._ran_step = False

    async def run[T](self, work: Callable[[], Awaitable[T]], max_attempts: int) -> T:
        while True:
            count_before = self._attempt_count
            try:
                async with self.attempt():
                    return await work()
            except RetryableError as error:
                # A signal handler can raise any error after the commit.
                if self.progress.outcome is not None:
                    raise
                # No attempt has begun if the work is nested in another transaction, or if `begin` has timed out.
                if max_attempts == 1 or self._attempt_count == count_before:
                    raise
                delay = await self._ask_for_retry(max_attempts, error)
                if delay is None:
                    raise
            await self._agent.runtime.sleep(delay)

    @contextlib.asynccontextmanager
    async def attempt(self) -> AsyncIterator[Scope]:
        """Run a block in a new transaction and commit it, or as part of the one that is running."""
        if in_scope():
            outer = require(is_async=isinstance(self._agent.runtime, Asyncio))
            outer.require_transaction("begin one, which would repeat with it")
            async with outer.nest():
                yield outer
            return
        with self._tracking_steps():
            scope = await self.begin(trace_headers())
            async with run_attempt(scope, expects_visibility=not self._skips_visibility_wait):
                yield scope

    @contextlib.contextmanager
    def _tracking_steps(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self._ran_step |= self._latest is not None and self._latest.ran_step
            if self._ran_step:
                after_step(error)
            raise

    async def begin(self, headers: Mapping[str, str], **route_fields: object) -> Scope:
        request = incoming.get()
        if request and request.carries_transaction and not request.has_voted:
            raise UsageError("this request is a call of another transaction, so its view needs `join`")
        await check_opening(self._agent.runtime)
        channel, opening = await self._request(
            "begin",
            deadline_ms=to_milliseconds(self._deadline),
            labels=self._labels,
            headers=headers,
            skip_visibility_wait=self._skips_visibility_wait or None,
            route=(request and request.route) or self._function_name,
            retries=self._attempt_count,
            previous=self.progress.gtid or None,
            **route_fields,
        )
        scope = Scope(self._agent, channel, "initiator", opening)
        self.progress.gtid = opening.gtid
        scope.progress = self.progress
        scope.arguments = self._arguments
        scope.is_retry = self._attempt_count > 0
        self._latest = scope
        self._attempt_count += 1
        return scope

    async def _ask_for_retry(self, max_attempts: int, failure: RetryableError) -> float | None:
        """Return the seconds to wait before the next attempt, or None if there is none."""
        try:
            channel, reply = await self._request(
                "retry",
                attempts=self._attempt_count,
                max_attempts=max_attempts,
                ran_step=self._ran_step,
                overloaded=failure.reason == "overload",
            )
        except SynodError as error:
            logger.warning("cannot ask the agent whether to retry: %s", error)
            return None
        self._agent.release(channel)
        return None if reply.delay_ms is None else reply.delay_ms / 1000

    async def _request(self, op: str, /, **fields: Any) -> tuple[Channel, Reply]:
        fields["timeout_ms"] = to_milliseconds(self._timeout)
        fields = {name: value for name, value in fields.items() if value is not None}

        async def send() -> tuple[Channel, Reply]:
            elapsed_ms = round((time.monotonic() - self._began_at) * 1000)
            return await self._agent.open(op, TIMEOUT, elapsed_ms=elapsed_ms, **fields)

        ends_at = time.monotonic() + BEGIN_TIMEOUT
        if self._timeout is not None:
            ends_at = min(ends_at, self._began_at + self._timeout)
        return await repeat(self._agent, send, ends_at)


@contextlib.asynccontextmanager
async def run_attempt(scope: Scope, *, expects_visibility: bool = True) -> AsyncIterator[None]:
    """Run a block in an initiator's scope that has just been opened, and commit or abort its transaction."""
    try:
        async with scope.activate():
            yield
        await scope.prepare()
    except BaseException as error:
        raise await _abort(scope, error)  # noqa: B904
    await commit(scope, expects_visibility=expects_visibility)


async def _abort(scope: Scope, error: BaseException) -> BaseException:
    """End an attempt whose work has failed, and return the error to raise.

    The in-doubt error of an independent transaction must not look like the outcome of the one around it. Nor may a
    retry repeat that transaction, even if this one was a deadlock's victim.
    """
    in_doubt = error.subgroup(InDoubtError) if isinstance(error, ExceptionGroup) else error
    if not isinstance(in_doubt, InDoubtError | ExceptionGroup):
        return await scope.fail(error)
    aborted = AbortedError(f"aborted, because an independent transaction is in doubt: {in_doubt}")
    aborted.__cause__ = error
    reported = await scope.fail(aborted)
    return aborted if isinstance(reported, RetryableError) else reported


async def commit(scope: Scope, *, expects_visibility: bool = True) -> None:
    """Commit a prepared scope. A signal handler or a cancellation can raise any exception at any point of this."""
    progress = scope.progress
    try:
        await _decide(scope)
        if expects_visibility and not progress.is_visible:
            logger.warning("%s has committed, but its writes may not be readable yet", progress.gtid)
        await scope.after_commit()
    except BaseException as error:
        scope.disconnect()
        scope.settle(aborted=progress.outcome is None)
        if progress.outcome != "in_doubt" or isinstance(error, InDoubtError):
            raise
        message = f"{progress.gtid} may have committed: {error!r} interrupted its commit"
        if isinstance(error, Exception):
            raise InDoubtError(message, progress.gtid) from error
        # A cancellation or an exit must keep its type, and often ends up unreported.
        logger.warning("%s", message)
        raise


async def _decide(scope: Scope) -> None:
    """Request the commit, and record its outcome. Raise unless the transaction has committed."""
    progress = scope.progress
    progress.outcome = "in_doubt"
    try:
        reply = await scope.end()
    except AgentLostError:
        reply = Reply(error="in_doubt")
    if reply.error == "in_doubt":
        if not await resolve(scope.agent, progress.gtid):
            progress.outcome = None
            raise RetryableError(f"{progress.gtid} aborted, because its commit got no response")
    elif reply.error:
        progress.outcome = None
        raise from_reply(reply)
    progress.outcome = "committed"
    progress.is_visible = reply.visible


async def resolve(agent: Agent, gtid: str) -> bool:
    ends_at = time.monotonic() + RESOLVE_TIMEOUT
    try:
        channel, reply = await repeat(agent, lambda: agent.open("resolve", END_GRACE, gtid=gtid), ends_at)
    except SynodError as error:
        raise InDoubtError(f"{gtid} may have committed: {error}", gtid) from error
    agent.release(channel)
    if reply.outcome is None:
        raise InDoubtError(f"{gtid} may have committed: the agent's reply has no outcome", gtid)
    return reply.outcome == "committed"
