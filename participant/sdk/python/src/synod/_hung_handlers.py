"""Keeps a handler that outlasts its timeout from stopping its consumer or step.

Nothing can stop a thread, or a task that ignores its cancellation. Such a handler is *hung*. Its scope is abandoned,
its worker is replaced, and its message is not handled again in this process until it returns.
"""

import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Hashable, Iterator, Sequence

from ._enlistment import logger
from ._errors import DeadlineExceededError, HungHandlerError, RetryableError
from ._scope import Scope

# How many seconds after its timeout a handler counts as hung. The agent waits 1 s for its `end`.
HANG_DELAY = 0.25
# Each hung handler keeps a thread or a task, and whatever it is blocked on. The protocol prescribes this limit.
MAX_HUNG_HANDLERS = 32


class RunningHandlers:
    """The handlers of one consumer or step that are running in this process."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # By the identity of a message, or the key of a confirm or cancel.
        self._scopes: dict[Hashable, Scope] = {}
        self._hung_count = 0

    @contextlib.contextmanager
    def admitting(self, identities: Sequence[Hashable], scope: Scope) -> Iterator[None]:
        """Record a job as running during a block, or raise if a part of it is running already."""
        # The other messages of a hung batch must be able to run again alone.
        recorded = identities if len(identities) == 1 else []
        with self._lock:
            for identity in identities:
                if earlier := self._scopes.get(identity):
                    raise _refusal(earlier)
            self._scopes.update(dict.fromkeys(recorded, scope))
        try:
            yield
        finally:
            with self._lock:
                for identity in recorded:
                    del self._scopes[identity]

    def count_hung(self, change: int) -> int:
        """Change the number of hung handlers, and return it."""
        with self._lock:
            self._hung_count += change
            return self._hung_count


def _refusal(earlier: Scope) -> Exception:
    message = "the handler of an earlier attempt is still running in this process"
    # Neither the loss of the earlier attempt's agent nor an outage of its database is the message's fault.
    if not earlier.is_expired:
        return RetryableError(message)
    if earlier.is_waiting_for_connection:
        return RetryableError(f"{message}, because its pool provided no connection in time")
    return HungHandlerError(f"{message}, past its timeout; give its blocking calls a timeout")


class Watchdog:
    """Watches one run of a handler. If that hangs, it calls `on_hang` with whether the worker may be replaced."""

    def __init__(self, running: RunningHandlers, scope: Scope, name: str, on_hang: Callable[[bool], None]) -> None:
        self.has_fired = False
        self._running = running
        self._scope = scope
        self._name = name
        self._on_hang = on_hang
        self._has_returned = False
        # Held while the scope is abandoned, so that a handler which returns then does not close it at the same time.
        self._lock = scope.agent.runtime.new_lock()

    @contextlib.asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        cancel = self._scope.agent.runtime.schedule(self._scope.remaining + HANG_DELAY, self._fire)
        try:
            yield
        finally:
            self._has_returned = True
            cancel()
            async with self._lock:
                if self.has_fired:
                    self._running.count_hung(-1)
        if self.has_fired:
            raise DeadlineExceededError("the deadline expired before the work finished")

    async def _fire(self) -> None:
        async with self._lock:
            if self._has_returned:
                return
            self.has_fired = True
            may_replace = self._running.count_hung(1) <= MAX_HUNG_HANDLERS
            if may_replace:
                logger.warning("the handler of %s is still running after its timeout; replacing its worker", self._name)
            else:
                logger.error(
                    "the handler of %s is still running after its timeout, and so are %d others, so its worker is "
                    "not replaced; give their blocking calls a timeout, and restart the process",
                    self._name,
                    MAX_HUNG_HANDLERS,
                )
            self._on_hang(may_replace)
            await self._scope.abandon()
