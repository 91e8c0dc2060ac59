"""TCC and saga steps, and the barrier of their provider."""

import contextlib
import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal

from ._agent import Agent, AgentLostError, to_milliseconds
from ._context import ambient_scope, require
from ._database import outside
from ._ending import choose_error
from ._errors import AbortedError, InDoubtError, UsageError, describe, from_reply, in_doubt_from_reply
from ._io import run
from ._opening import check_opening
from ._reply import Reply, StepJob
from ._scope import Scope

Phase = Literal["try", "confirm", "cancel"]
# Calls a function of the application, and awaits its result if the client is async.
Invoke = Callable[..., Awaitable[Any]]

# The agent may wait for a concurrent request to the same step.
BARRIER_TIMEOUT = 20.0


@dataclass(frozen=True)
class StepContext:
    """Identifies a try, confirm or cancel to its provider."""

    id: str
    """The same in all three phases."""
    idempotency_key: str
    """Differs between the phases, and is the same in every delivery of one."""


class _BaseStep:
    def __init__(self, name: str, database: str | None, on_try: Callable[..., Any], invoke: Invoke) -> None:
        self.name = name
        self._database, self._invoke = database, invoke
        self._handlers = {"try": on_try}

    def on_confirm[F: Callable[..., Any]](self, handler: F) -> F:
        """Register `handler(step, input, output)`, which runs after the commit. A saga step has none."""
        self._handlers["confirm"] = handler
        return handler

    def on_cancel[F: Callable[..., Any]](self, handler: F) -> F:
        """Register `handler(step, input)`, which must also succeed if the try had no effect."""
        self._handlers["cancel"] = handler
        return handler

    async def _try(self, scope: Scope, input: object) -> Any:
        if "cancel" not in self._handlers:
            raise UsageError(f"the step {self.name!r} has no `on_cancel`")
        scope.require_transaction("run a step")
        encoded_input = to_json(input)
        scope.ran_step = True
        step = await scope.request("try", database=self._database, step=self.name, input=encoded_input)
        scope.savepoints.record("steps", step.id)
        try:
            # The try's effects must survive an abort, so that the cancel finds them.
            with outside():
                output = await self._invoke(self._handlers["try"], StepContext(step.id, step.key), input)
            stored = to_json(output) if "confirm" in self._handlers else None
        except Exception as error:
            with contextlib.suppress(AbortedError):
                await scope.request("tried", id=step.id, error=describe(error, scope.database_failures))
            raise
        await scope.request("tried", id=step.id, output=stored)
        return output

    async def _finish(self, step: StepJob) -> None:
        values = [step.input, step.output] if step.phase == "confirm" else [step.input]
        with outside():
            context = StepContext(step.id, step.key)
            await self._invoke(self._handlers[step.phase], context, *map(json.loads, values))


class Step[Input, Output](_BaseStep):
    """An operation that cannot be prepared. Exactly one of confirm and cancel follows a try, at least once."""

    def __call__(self, input: Input, /) -> Output:
        """Run the try in the current transaction. If it fails, the transaction cannot commit."""
        return run(self._try(require(is_async=False), input))  # type: ignore[no-any-return]


class AsyncStep[Input, Output](_BaseStep):
    """Like `Step`."""

    async def __call__(self, input: Input, /) -> Output:
        return await self._try(require(is_async=True), input)  # type: ignore[no-any-return]


async def guard(
    agent: Agent,
    database: str | None,
    id: str,
    phase: Phase,
    input: object,
    work: Callable[[], Awaitable[Any]],
    timeout: float | None,
) -> Any:
    if outer := ambient_scope():
        outer.reject(
            "a barrier commits on its own, so it cannot be part of a transaction or handler; "
            "run it in a step's try, or in `with synod.outside():`"
        )
    await check_opening(agent.runtime)
    channel, reply = await agent.open(
        "barrier",
        BARRIER_TIMEOUT,
        database=database,
        id=id,
        phase=phase,
        input=to_json(input),
        timeout_ms=to_milliseconds(timeout),
    )
    if reply.output is not None:
        agent.release(channel)
        return json.loads(reply.output)
    scope = Scope(agent, channel, "barrier", reply, handler_database=database)
    may_have_committed = False
    try:
        async with scope.activate():
            output = await work()
            encoded_output = to_json(output) if phase == "try" else None
        may_have_committed = True
        await scope.prepare(output=encoded_output)
    except Exception as error:
        try:
            reply = await scope.end(error)
        except AgentLostError as lost:
            if not may_have_committed:
                raise error from None
            reply = _unconfirmed(lost)
        if reply.error == "in_doubt":
            raise in_doubt_from_reply(reply) from error
        # A reply without an error means that a concurrent duplicate has done the work.
        if reply.error:
            raise choose_error(reply, error)  # noqa: B904
    except BaseException:
        channel.stream.close()
        raise
    else:
        await scope.after_commit()
        try:
            reply = await scope.end()
        except AgentLostError as lost:
            reply = _unconfirmed(lost)
        if reply.error:
            raise in_doubt_from_reply(reply) if reply.error == "in_doubt" else from_reply(reply)
    if reply.output is None:
        raise InDoubtError("the agent's reply lacks the barrier's output")
    return json.loads(reply.output)


def _unconfirmed(cause: AgentLostError) -> Reply:
    """Return what stands for the missing reply to a handler's commit."""
    return Reply(error="in_doubt", status=503, message=f"the handler may have committed: {cause}")


def to_json(value: object) -> str:
    """Encode a value that is read back much later, when it would be too late to fail."""
    try:
        text = json.dumps(value, allow_nan=False)
    except TypeError as error:
        raise UsageError(
            f"the input and output of a step or barrier must come back unchanged from JSON: {error}; "
            "pass a UUID or a Decimal as a str"
        ) from error
    if json.loads(text) != value:
        raise UsageError("the value would come back changed from JSON; avoid tuples, and keys other than str")
    return text
