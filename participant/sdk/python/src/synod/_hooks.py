"""Runs a callee's after-commit hooks in the background, once its branches have committed."""

import atexit
import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING

from ._agent import POLL_TIMEOUT, RECONNECT_DELAY, TIMEOUT, Agent
from ._enlistment import logger
from ._errors import RetryableError, SynodError
from ._outcome import Outcome
from ._reply import Reply

if TYPE_CHECKING:
    from ._scope import Scope

# Each waiting call has a connection to the agent, and a task or thread. The protocol prescribes this limit.
MAX_WAITING_CALLS = 256

# Servers and orchestrators commonly kill a process 30 s after asking it to stop.
SHUTDOWN_TIMEOUT = 10.0


class WaitingCalls:
    """The calls of this process that have hooks, from before their prepare until those hooks have run."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._lock = threading.Lock()
        # A view's thread can outlive its cancelled request, in which case no middleware removes its scope.
        self._scopes: weakref.WeakSet[Scope] = weakref.WeakSet()

    def __len__(self) -> int:
        return len(self._scopes)

    def add(self, scope: Scope) -> None:
        with self._lock:
            if scope not in self._scopes and len(self._scopes) >= MAX_WAITING_CALLS:
                raise RetryableError(
                    f"{MAX_WAITING_CALLS} calls are already waiting to run their after-commit hooks; try again later"
                )
            self._scopes.add(scope)

    def discard(self, scope: Scope) -> None:
        with self._lock:
            self._scopes.discard(scope)


waiting_calls = WaitingCalls()

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=waiting_calls.reset)


def wait_for_hooks() -> None:
    """Block until the after-commit hooks of this process's callees have run, for at most 10 s.

    Call this when the server has finished its requests, and before the application closes its pools.
    """
    ends_at = time.monotonic() + SHUTDOWN_TIMEOUT
    while waiting_calls and time.monotonic() < ends_at:
        time.sleep(0.01)
    if waiting_calls:
        logger.warning("shutting down before the after-commit hooks of %d calls have run", len(waiting_calls))


atexit.register(wait_for_hooks)


async def run_hooks_after_commit(scope: Scope, ending: Reply, on_outcome: Callable[[Outcome], None]) -> None:
    """Wait for the outcome, given the reply to `end`. A read-only scope has no ticket, and nothing to wait for."""
    outcome = None
    try:
        outcome = await _await_commit(scope.agent, ending) if ending.ticket else "committed"
        if outcome is None:
            logger.error("the after-commit hooks of %s expired before its outcome was known", scope.progress.gtid)
            await _count_failure(scope.agent, expired=True)
        elif outcome == "committed":
            for _ in range(await scope.run_hooks()):
                await _count_failure(scope.agent, expired=False)
    finally:
        on_outcome(outcome or "in_doubt")
        waiting_calls.discard(scope)


async def _await_commit(agent: Agent, ending: Reply) -> Outcome | None:
    expires_at = time.monotonic() + ending.timeout_ms / 1000
    while time.monotonic() < expires_at:
        try:
            channel, reply = await agent.open("await_commit", POLL_TIMEOUT, ticket=ending.ticket)
        except SynodError as error:
            logger.debug("cannot learn the outcome for after-commit hooks; retrying: %s", error)
            await agent.runtime.sleep(RECONNECT_DELAY)
            continue
        agent.release(channel)
        if reply.outcome:
            return reply.outcome
    return None


async def _count_failure(agent: Agent, *, expired: bool) -> None:
    with contextlib.suppress(SynodError):
        channel, _ = await agent.open("hook_failed", TIMEOUT, expired=expired)
        agent.release(channel)
