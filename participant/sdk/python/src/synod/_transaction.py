"""What the application can do with a global transaction: calls, keys, locks and hooks."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, MutableMapping
from typing import Any, Protocol
from uuid import UUID

from ._context import require
from ._errors import AbortedError, UsageError, causes, describe, is_unsent, not_in_transaction
from ._io import invoke, invoke_async, run
from ._outcome import Outcome
from ._reply import Reply
from ._scope import Scope

VOTES_HEADER = "synod-votes-bin"

# Where `discard` finds a call's id: in a header of its response, or in an attribute of its exception.
CALL_HEADER = "synod-call"
CALL_ATTRIBUTE = "_synod_call"


class _BaseCall:
    def __init__(self, scope: Scope, reply: Reply) -> None:
        self._scope = scope
        self._is_finished = False
        scope.ran_step = True
        self.id: str = reply.call
        self.headers: dict[str, str] = reply.headers
        """The headers to add to the request."""
        self.timeout: float = max(reply.timeout_ms, 1) / 1000
        """The seconds until the transaction's deadline."""

    async def _report(self, **result: Any) -> None:
        self._is_finished = True
        await self._scope.request("result", call=self.id, **result)

    async def _complete(self, status: int, headers: Mapping[str, str]) -> None:
        await self._report(status=status, votes=headers.get(VOTES_HEADER))
        if isinstance(headers, MutableMapping):
            # A view that forwards this response must not forward the votes as its own.
            headers.pop(VOTES_HEADER, None)
            headers[CALL_HEADER] = self.id

    async def _fail(self, error: BaseException, retry_on: tuple[type[Exception], ...]) -> None:
        setattr(error, CALL_ATTRIBUTE, self.id)
        # A cancelled task must not wait for the agent. Its call stays open, which also prevents the commit.
        if not self._is_finished and isinstance(error, Exception):
            with contextlib.suppress(AbortedError):
                details = {"retryable": isinstance(error, retry_on), "unsent": is_unsent(error)}
                await self._report(error=describe(error, self._scope.database_failures) | details)


class Call(_BaseCall):
    """A request to another service that has not completed yet."""

    def complete(self, status: int, headers: Mapping[str, str]) -> None:
        """Report the response, after its whole body. Any status but 2xx prevents the commit, as does a vote to abort.

        If the headers are mutable, the call's id replaces the votes in them, so that `discard` accepts the response.
        """
        run(self._complete(status, headers))


class AsyncCall(_BaseCall):
    """Like `Call`."""

    async def complete(self, status: int, headers: Mapping[str, str]) -> None:
        await self._complete(status, headers)


class _Response(Protocol):
    @property
    def headers(self) -> Mapping[str, str]: ...


class _BaseTransaction:
    def __init__(self, scope: Scope) -> None:
        if scope.kind not in ("initiator", "callee"):
            raise UsageError(not_in_transaction("make calls or take locks"))
        self._scope = scope

    @property
    def gtid(self) -> str:
        """The global transaction id, which is the same in all services. After a retry, it is the latest attempt's."""
        return self._scope.progress.gtid

    @property
    def outcome(self) -> Outcome | None:
        """The outcome, which is set before a result, an exception or a cancellation reaches the initiator's caller.

        It is None while the work runs or may be retried, and always in a called service, which does not learn it.
        From the request to commit until the agent's reply it is `"in_doubt"`. If it stays so, pass `gtid` to
        `Client.resolve`. All attempts of a transaction have the same outcome, which is that of the last one.
        """
        return self._scope.progress.outcome

    @property
    def visible(self) -> bool:
        """Whether the transaction has committed, and its writes in all services were readable when the commit returned.

        False after a commit is not an error: the writes are durable, and become readable shortly.
        """
        return self._scope.progress.is_visible

    def set_rollback_only(self) -> None:
        """Roll back when the work ends, without raising an exception now.

        A view that joins keeps its response, even one with a 2xx status, and votes to abort. An initiator's block or
        function raises `AbortedError` in place of a successful result.
        """
        self._scope.check_open()
        self._scope.is_rollback_only = True

    async def _independent_by(self, key: str | int | UUID) -> None:
        # Other objects may convert to different strings although they stand for the same data.
        if not isinstance(key, str | int | UUID):
            self._scope.reject(f"`independent_by` takes a str, an int or a UUID, not a {type(key).__name__}")
        await self._scope.set_key(str(key))

    async def _discard(self, call: str | _Response | BaseException) -> None:
        call_id: str | None
        if isinstance(call, str):
            call_id = call
        elif isinstance(call, BaseException):
            failures = (cause for cause in causes(call) if hasattr(cause, CALL_ATTRIBUTE))
            call_id = getattr(next(failures, None), CALL_ATTRIBUTE, None)
        else:
            call_id = call.headers.get(CALL_HEADER)
        if call_id is None:
            raise UsageError(f"cannot discard {call!r}; pass a call's response, or its exception if it got none")
        await self._scope.request("discard", call=call_id)


class Transaction(_BaseTransaction):
    """A global transaction, as its initiator or a called service sees it."""

    @classmethod
    def current(cls) -> Transaction:
        return cls(require(is_async=False))

    def independent_by(self, key: str | int | UUID) -> None:
        """Promise that this view or initiator touches no data of the transaction's branches that have other keys.

        Branches share a database only if all of them have keys, and these differ. Otherwise the transaction fails with
        `OverlapError`. Call this before the scope first uses a database. Keys are compared as strings.
        """
        run(self._independent_by(key))

    def after_commit(self, hook: Callable[[], object]) -> None:
        """Run `hook` at most once, outside any scope, if the transaction commits. Its exception is only logged.

        In a called service, it runs in the background once that service's branches have committed. It is lost if the
        process dies. The rollback of a savepoint around this call drops it.
        """
        self._scope.check_open()
        self._scope.add_hook(lambda: invoke(hook))

    def lock(self, name: str) -> int:
        """Wait for a lock, and return its fencing token. The transaction commits only while it is held.

        Take it before the first statement. Above READ COMMITTED, it fails if a branch may already have a snapshot.
        """
        return run(self._scope.lock(name))

    @contextlib.contextmanager
    def call(
        self, method: str, url: str, *, retry_on: tuple[type[Exception], ...] = (ConnectionError,)
    ) -> Iterator[Call]:
        """Make one request a call of this transaction. This is the interface for an HTTP or RPC client.

        In the block, send the request with the call's `headers` and `timeout`, follow no redirect, and `complete` it.
        `retry_on` lists the client's exceptions for an outage, after which a new transaction may succeed.
        """
        call = Call(self._scope, run(self._scope.begin_call(method, url)))
        try:
            yield call
        except BaseException as error:
            run(call._fail(error, retry_on))
            raise

    def discard(self, call: str | _Response | BaseException) -> None:
        """Commit without a call, given its response, its exception or its id. None of its work takes effect."""
        run(self._discard(call))


class AsyncTransaction(_BaseTransaction):
    """Like `Transaction`."""

    @classmethod
    def current(cls) -> AsyncTransaction:
        return cls(require(is_async=True))

    async def independent_by(self, key: str | int | UUID) -> None:
        await self._independent_by(key)

    def after_commit(self, hook: Callable[[], Awaitable[object]]) -> None:
        self._scope.check_open()
        self._scope.add_hook(lambda: invoke_async(hook))

    async def lock(self, name: str) -> int:
        return await self._scope.lock(name)

    @contextlib.asynccontextmanager
    async def call(
        self, method: str, url: str, *, retry_on: tuple[type[Exception], ...] = (ConnectionError,)
    ) -> AsyncIterator[AsyncCall]:
        call = AsyncCall(self._scope, await self._scope.begin_call(method, url))
        try:
            yield call
        except BaseException as error:
            await call._fail(error, retry_on)
            raise

    async def discard(self, call: str | _Response | BaseException) -> None:
        await self._discard(call)
