"""Global transactions: their calls, locks, commit and retries."""

import contextlib
import itertools
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from ._agent import TIMEOUT, Agent, AgentLostError, Reply
from ._errors import AbortedError, InDoubtError, RetryableError, SynodError, UsageError, describe, from_reply
from ._incoming import incoming
from ._io import run
from ._scope import END_GRACE, Scope, current, in_transaction, require, trace_headers

T = TypeVar("T")

VOTES_HEADER = "synod-votes-bin"
CALL_HEADER = "synod-call"

# The limits of the Rust library. Each attempt repeats a step's try, and the previous one's cancel needs time.
MAX_ATTEMPTS, MAX_ATTEMPTS_AFTER_STEP = 20, 3
RESOLVE_TIMEOUT = 30.0


@dataclass
class Attempts:
    deadline: float
    labels: Mapping[str, str] | None
    count: int = 0
    last: Scope | None = None
    began_at: float = field(default_factory=time.monotonic)


@contextlib.asynccontextmanager
async def attempt(agent: Agent, attempts: Attempts) -> AsyncIterator[Scope]:
    """Run a block in a new transaction and commit it, or as part of the one that is running."""
    if outer := current.get():
        if not in_transaction():
            raise UsageError("a handler cannot begin a transaction, which would repeat with it; publish a message")
        try:
            yield outer
        except BaseException as error:
            outer.doom = error
            raise
        return
    if (request := incoming.get()) and request.scope is None and "synod-context-bin" in request.headers:
        raise UsageError("this request is a call of another transaction, so its view needs `join`")
    channel, opening = await agent.open(
        "begin",
        TIMEOUT,
        deadline_ms=max(round(attempts.deadline * 1000), 1),
        labels={key: str(value) for key, value in (attempts.labels or {}).items()},
        headers=trace_headers(),
        retries=attempts.count,
        previous=attempts.last and attempts.last.gtid,
        elapsed_ms=round((time.monotonic() - attempts.began_at) * 1000),
    )
    scope = attempts.last = Scope(agent, channel, "initiator", opening)
    try:
        async with scope.activate():
            yield scope
        await scope.prepare()
    except BaseException as error:
        raise await scope.fail(error)  # noqa: B904
    try:
        await _commit(scope)
    except BaseException:
        scope.settle(aborted=True)
        raise
    scope.settle(aborted=False)
    scope.run_hooks()


async def _commit(scope: Scope) -> None:
    try:
        reply = await scope.end()
    except AgentLostError:
        reply = {"error": "in_doubt"}
    if reply.get("error") == "in_doubt":
        if not await resolve(scope.agent, scope.gtid):
            raise RetryableError(f"{scope.gtid} aborted, because its commit got no response")
    elif "error" in reply:
        raise from_reply(reply)


async def resolve(agent: Agent, gtid: str) -> bool:
    ends_at = time.monotonic() + RESOLVE_TIMEOUT
    while True:
        try:
            channel, reply = await agent.open("resolve", END_GRACE, gtid=gtid)
        except SynodError as error:
            if time.monotonic() > ends_at:
                raise InDoubtError(f"{gtid} may have committed: {error}", gtid) from error
            await agent.runtime.sleep(0.1)
        else:
            agent.release(channel)
            return bool(reply["outcome"] == "committed")


async def retry(
    agent: Agent,
    attempts: Attempts,
    max_attempts: int | None,
    timeout: float,
    work: Callable[[], Awaitable[T]],
) -> T:
    is_nested, ran_step, deadline = current.get() is not None, False, attempts.deadline
    for attempts.count in itertools.count():
        attempts.deadline = min(deadline, attempts.began_at + timeout - time.monotonic())
        try:
            async with attempt(agent, attempts):
                return await work()
        except RetryableError:
            ran_step |= bool(attempts.last and attempts.last.ran_step)
            limit = max_attempts or (MAX_ATTEMPTS_AFTER_STEP if ran_step else MAX_ATTEMPTS)
            delay = ran_step + random.uniform(0, min(0.02 * 2 ** min(attempts.count, 16), 1))
            if is_nested or attempts.count + 1 >= limit or time.monotonic() + delay > attempts.began_at + timeout:
                raise
        await agent.runtime.sleep(delay)
    raise AssertionError("unreachable")


class _BaseCall:
    def __init__(self, scope: Scope, reply: Reply) -> None:
        self._scope, self._is_finished = scope, False
        self.id: str = reply["call"]
        self.headers: dict[str, str] = reply["headers"]
        """The headers to add to the request."""
        self.timeout: float = max(reply["timeout_ms"], 1) / 1000
        """The seconds until the transaction's deadline."""

    async def _report(self, **result: Any) -> None:
        self._is_finished = True
        await self._scope.request("result", call=self.id, **result)

    async def _fail(self, error: Exception, retry_on: tuple[type[Exception], ...]) -> None:
        if not self._is_finished:
            with contextlib.suppress(AbortedError):
                await self._report(error=describe(error) | {"retryable": isinstance(error, retry_on)})


class Call(_BaseCall):
    """A request to another service that has not completed yet."""

    def complete(self, status: int, headers: Mapping[str, str]) -> None:
        """Hand in the response, after its whole body. Any status but 2xx prevents the commit."""
        run(self._report(status=status, votes=headers.get(VOTES_HEADER)))


class AsyncCall(_BaseCall):
    """Like `Call`."""

    async def complete(self, status: int, headers: Mapping[str, str]) -> None:
        await self._report(status=status, votes=headers.get(VOTES_HEADER))


class _Response(Protocol):
    @property
    def headers(self) -> Mapping[str, str]: ...


class _BaseTransaction:
    def __init__(self, scope: Scope) -> None:
        if scope.kind not in ("initiator", "callee"):
            raise UsageError("a handler is not part of a global transaction")
        self._scope = scope

    @property
    def gtid(self) -> str:
        """The global transaction id, which is the same in all services."""
        return self._scope.gtid

    async def _discard(self, call: str | _Response) -> None:
        await self._scope.request("discard", call=call if isinstance(call, str) else call.headers[CALL_HEADER])


class Transaction(_BaseTransaction):
    """A global transaction, as its initiator or a called service sees it."""

    @classmethod
    def current(cls) -> "Transaction":
        return cls(require(is_async=False))

    def lock(self, name: str) -> int:
        """Wait for a lock, and return its fencing token. The transaction commits only while it is held."""
        return int(run(self._scope.request("lock", name=name))["token"])

    @contextlib.contextmanager
    def call(
        self, method: str, url: str, *, retry_on: tuple[type[Exception], ...] = (ConnectionError,)
    ) -> Iterator[Call]:
        """Make a call with an HTTP client that has no integration. It must not follow redirects."""
        call = Call(self._scope, run(self._scope.request("call", method=method, target=f"{method} {url}")))
        try:
            yield call
        except Exception as error:
            run(call._fail(error, retry_on))
            raise

    def discard(self, call: str | _Response) -> None:
        """Commit without a call, given its response or id. None of its work takes effect."""
        run(self._discard(call))


class AsyncTransaction(_BaseTransaction):
    """Like `Transaction`."""

    @classmethod
    def current(cls) -> "AsyncTransaction":
        return cls(require(is_async=True))

    async def lock(self, name: str) -> int:
        return int((await self._scope.request("lock", name=name))["token"])

    @contextlib.asynccontextmanager
    async def call(
        self, method: str, url: str, *, retry_on: tuple[type[Exception], ...] = (ConnectionError,)
    ) -> AsyncIterator[AsyncCall]:
        call = AsyncCall(self._scope, await self._scope.request("call", method=method, target=f"{method} {url}"))
        try:
            yield call
        except Exception as error:
            await call._fail(error, retry_on)
            raise

    async def discard(self, call: str | _Response) -> None:
        await self._discard(call)
