"""One attempt of a transaction, one incoming call, or one run of a handler."""

import contextlib
import json
import logging
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, Protocol

from ._agent import TIMEOUT, Agent, AgentLostError, Channel, Reply
from ._errors import DeadlineExceededError, UsageError, describe, from_reply
from ._io import Asyncio

logger = logging.getLogger("synod")

# After the deadline, the agent may still wait 15 s for an outcome.
END_GRACE = 20.0

Hook = Callable[[], object]
Kind = Literal["initiator", "callee", "consumer", "step", "barrier"]

current: ContextVar["Scope | None"] = ContextVar("synod_scope", default=None)


class Branch(Protocol):
    """A local transaction on a connection that an integration has taken from the application's pool."""

    @property
    def engine(self) -> str: ...

    @property
    def handle(self) -> Any:
        """What the application works with."""

    async def run(self, sql: str) -> None: ...

    async def flush(self) -> list[Hook]:
        """Make the ORM's last writes, stop the handle, and return the after-commit hooks."""

    async def close(self, *, failed: bool) -> None:
        """Return the connection to its pool without an open transaction, or destroy it."""

    def settle(self, *, aborted: bool) -> None:
        """Update the ORM's objects, without I/O. It follows a `close` that has not failed."""


@dataclass
class _Enlisted:
    branch: Branch
    end: list[str]


class Scope:
    def __init__(self, agent: Agent, channel: Channel, kind: Kind, opening: Reply) -> None:
        self.agent, self.channel, self.kind = agent, channel, kind
        self.gtid: str = opening.get("gtid", "")
        self.ran_step = False
        # Set if the work must not commit, although it has returned.
        self.doom: BaseException | None = None
        self._deadline: float = time.monotonic() + opening["timeout_ms"] / 1000
        self._is_open = True
        self._enlisted: dict[object, _Enlisted] = {}
        self._prepared: list[Branch] = []
        self._hooks: list[Hook] = []
        self._requesting, self._enlisting = agent.runtime.new_lock(), agent.runtime.new_lock()

    @property
    def remaining(self) -> float:
        return max(self._deadline - time.monotonic(), 0.001)

    def check_open(self) -> None:
        if not self._is_open:
            raise UsageError(
                "the transaction has ended; finish all its tasks before it does, "
                "or start an independent one with `context=contextvars.Context()`"
            )

    async def request(self, op: str, /, **fields: Any) -> Reply:
        async with self._requesting:
            self.check_open()
            return await self.channel.request(op, self.remaining + TIMEOUT, **fields)

    async def enlist(self, pool: object, database: str | None, connect: Callable[[], Awaitable[Branch]]) -> Any:
        async with self._enlisting:
            self.check_open()
            if (key := (id(pool), database)) not in self._enlisted:
                self._enlisted[key] = await self._begin(await connect(), database)
            return self._enlisted[key].branch.handle

    async def _begin(self, branch: Branch, database: str | None) -> _Enlisted:
        try:
            scripts = await self.request("branch", database=database)
            if scripts["engine"] != branch.engine:
                raise UsageError(f"the connection is to {branch.engine}, the agent's to {scripts['engine']}")
            for sql in scripts["begin"]:
                await branch.run(sql)
            self.check_open()
        except BaseException:
            await self.agent.runtime.clean_up(_close_quietly(branch))
            raise
        return _Enlisted(branch, scripts["end"])

    async def set_output(self, output: str) -> None:
        for enlisted in self._enlisted.values():
            enlisted.end = (await self.request("output", output=output))["end"]

    @contextlib.asynccontextmanager
    async def activate(self) -> AsyncIterator[None]:
        """Run the application's work. If that fails, roll its branches back."""
        try:
            with use(self):
                async with self.agent.runtime.limit(self.remaining):
                    yield
        except BaseException as error:
            await self._roll_back()
            if isinstance(error, TimeoutError) and time.monotonic() >= self._deadline:
                raise DeadlineExceededError("the deadline expired before the work finished") from error
            raise

    async def prepare(self) -> None:
        """Run each branch's `end` script, or roll all back."""
        try:
            async with self.activate():
                await self._prepare()
        except BaseException:
            self.settle(aborted=True)
            raise
        # Only an initiator learns the outcome.
        if self.kind != "initiator":
            self.settle(aborted=False)

    async def _prepare(self) -> None:
        if self.doom:
            raise UsageError(f"an earlier error was ignored: {self.doom!r}") from self.doom
        if self.kind in ("consumer", "barrier") and not self._enlisted:
            raise UsageError("a handler must enlist its database, which records it, even if it writes nothing")
        # An ORM's last hooks may still enlist another database, or make a call.
        flushed_count = 0
        while flushed_count < len(self._enlisted):
            self._hooks += await list(self._enlisted.values())[flushed_count].branch.flush()
            flushed_count += 1
        self._is_open = False
        if self._hooks and self.kind == "callee":
            raise UsageError(
                "a called service responds before the outcome, so it cannot run after-commit hooks; "
                "publish a message instead"
            )
        for key, enlisted in list(self._enlisted.items()):
            for sql in enlisted.end:
                await enlisted.branch.run(sql)
            self._prepared.append(self._enlisted.pop(key).branch)
            await enlisted.branch.close(failed=False)

    def settle(self, *, aborted: bool) -> None:
        while self._prepared:
            branch = self._prepared.pop()
            if aborted:
                branch.settle(aborted=True)
            else:
                _run_after_commit(partial(branch.settle, aborted=False))

    async def end(self, error: BaseException | None = None) -> Reply:
        """Report the result to the agent, and return its reply, which may be an error."""
        self._is_open = False
        timeout = TIMEOUT * 2 if error else self.remaining + END_GRACE
        try:
            async with self._requesting:
                reply = await self.channel.exchange("end", timeout, error=error and describe(error))
        except BaseException:
            self.channel.stream.close()
            raise
        self.ran_step |= reply.get("ran_step", False)
        if self.kind not in ("consumer", "step"):
            self.agent.release(self.channel)
        return reply

    async def fail(self, error: BaseException) -> BaseException:
        """End the scope with an error, and return the one to raise."""
        if not isinstance(error, Exception):
            # The agent aborts, and a cancelled task need not wait for that.
            self.channel.stream.close()
            return error
        try:
            return choose_error(await self.end(error), error)
        except AgentLostError:
            return error

    def run_hooks(self) -> None:
        for hook in self._hooks:
            _run_after_commit(hook)

    async def _roll_back(self) -> None:
        self._is_open = False
        branches = [enlisted.branch for enlisted in self._enlisted.values()]
        self._enlisted.clear()
        await self.agent.runtime.clean_up(_close_quietly(*branches))


def _run_after_commit(hook: Hook) -> None:
    """An error is only logged, because the caller would take it for a failure of the transaction."""
    try:
        hook()
    except Exception:
        logger.exception("an after-commit hook failed")


async def _close_quietly(*branches: Branch) -> None:
    for branch in branches:
        try:
            await branch.close(failed=True)
        except Exception:
            logger.debug("cannot roll back; the agent will", exc_info=True)


def choose_error(reply: Reply, error: BaseException) -> BaseException:
    """Keep the application's own error, unless the agent knows more about it."""
    if reply.get("error") != "retry" and "reason" not in reply:
        return error
    explained = from_reply(reply)
    explained.__cause__ = error
    return explained


@contextlib.contextmanager
def use(scope: Scope | None) -> Iterator[None]:
    token = current.set(scope)
    try:
        yield
    finally:
        current.reset(token)


def require(*, is_async: bool) -> Scope:
    if (scope := current.get()) is None:
        raise UsageError("there is no transaction here; use `transactional`, `join`, a consumer or a barrier")
    if isinstance(scope.agent.runtime, Asyncio) != is_async:
        raise UsageError("blocking code needs a scope of synod.Client, and async code one of synod.AsyncClient")
    return scope


def in_transaction() -> bool:
    scope = current.get()
    return scope is not None and scope.kind in ("initiator", "callee")


def to_json(value: object) -> str:
    """Encode a value that is read back much later, when it would be too late to fail."""
    text = json.dumps(value, allow_nan=False)
    if json.loads(text) != value:
        raise UsageError("the value would come back changed from JSON; avoid tuples, and keys other than str")
    return text


def trace_headers() -> dict[str, str]:
    """Return the W3C trace context, if the application uses OpenTelemetry."""
    headers: dict[str, str] = {}
    if propagate := sys.modules.get("opentelemetry.propagate"):
        propagate.inject(headers)
    return {name: value for name, value in headers.items() if name in ("traceparent", "tracestate")}


@contextlib.contextmanager
def continue_trace(headers: Mapping[str, str]) -> Iterator[None]:
    if not (propagate := sys.modules.get("opentelemetry.propagate")):
        yield
        return
    context = sys.modules["opentelemetry.context"]
    token = context.attach(propagate.extract(headers))
    try:
        yield
    finally:
        context.detach(token)
