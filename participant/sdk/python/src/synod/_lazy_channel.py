"""A read-only route that is called without a transaction has nothing to coordinate until it makes a call.

"Read-only routes without a caller" in `participant/sdk/protocol.md` specifies how it runs without the agent.
"""

import contextlib
import time
import uuid
from collections.abc import Awaitable
from dataclasses import replace
from typing import Any

from ._agent import BEGIN_TIMEOUT, TIMEOUT, Agent, Channel, ScopeChannel, repeat
from ._errors import SynodError
from ._read_only_scripts import read_only_scripts
from ._reply import Fields, Reply

# The agent's default.
DEADLINE_MS = 30_000
# How soon a waiter for a pool tries again to reach the agent.
REPORT_DELAY_MS = 250
LOCK_TIMEOUT_CODES = ("55P03", "1205")


class LazyChannel(ScopeChannel):
    """Replies to the requests of such a route itself, and opens its scope at the agent only when one needs that.

    The agent never learns of the scope's branches. The scope sends one request at a time.
    """

    def __init__(self, agent: Agent, **begin_fields: object) -> None:
        self._agent = agent
        self._begin_fields = begin_fields
        self._gtid = str(uuid.uuid7())
        self._deadline = time.monotonic() + DEADLINE_MS / 1000
        self._branch_count = 0
        # None until the agent has the scope.
        self._opened: Channel | None = None
        self._lock_timeout_ms = agent.lock_timeout_ms
        # Takes the place of the reply to `begin`.
        self.opening = Reply(gtid=self._gtid, timeout_ms=DEADLINE_MS, lock_timeout_ms=self._lock_timeout_ms)

    async def exchange(self, op: str, timeout: float, /, **fields: Any) -> Reply:
        if op == "branch":
            return self._reply_to_branch(fields["database"], fields["engine"])
        if op == "end" and self._has_expired:
            # The agent has none of the branches, so it would let the scope end after its deadline.
            self.close()
            self._opened = None
        if self._opened is None:
            reply = await self._reply_or_open(op, fields)
            if self._opened is None:
                return reply
        fields.pop("branches", None)
        fields.pop("undone", None)
        return await self._opened.exchange(op, timeout, **fields)

    def close(self) -> None:
        if self._opened:
            self._opened.close()

    def release(self, agent: Agent) -> None:
        if self._opened:
            self._opened.release(agent)

    def _reply_to_branch(self, database: str | None, engine: str) -> Reply:
        self._branch_count += 1
        scripts = read_only_scripts(
            database or "",
            engine,
            gtid=self._gtid,
            number=self._branch_count,
            timeout_ms=self._remaining_ms,
            lock_timeout_ms=self._lock_timeout_ms,
        )
        return Reply(scripts=scripts)

    async def _reply_or_open(self, op: str, fields: Fields) -> Reply:
        """Open the scope at the agent if that should get the request. Otherwise return the reply."""
        if op == "independent":
            self._begin_fields["key"] = fields["key"]
            return Reply()
        if op == "pool_wait":
            # Without an agent, the lock timeout ends a deadlock.
            await self._try_to_open()
            return Reply(delay_ms=REPORT_DELAY_MS)
        if op == "end":
            error = fields["error"]
            if error and error.get("code") and error["code"] not in LOCK_TIMEOUT_CODES and not self._has_expired:
                # Only the agent can tell whether any other error of a database is temporary.
                await self._try_to_open()
            return replace(self._reply_to_end(error), ran_step=False)
        await self._open(BEGIN_TIMEOUT)
        return Reply()

    def _reply_to_end(self, error: Fields | None) -> Reply:
        precedes_work = error is not None and "enlist_timeout_ms" in error
        if self._has_expired and not precedes_work:
            message = "the deadline expired before the work finished"
            return Reply(error="failed", status=504, reason="deadline", message=message)
        if error is None:
            return Reply(visible=True)
        retry = Reply(error="retry", status=503, message=error["message"])
        if error.get("overloaded"):
            return replace(retry, reason="overload")
        is_outage = precedes_work and (self._has_expired or "code" in error)
        if error.get("retryable") or error.get("code") in LOCK_TIMEOUT_CODES or is_outage:
            return retry
        return Reply(error="failed", status=500, message=error["message"])

    async def _try_to_open(self) -> None:
        with contextlib.suppress(SynodError):
            await self._open(0)

    async def _open(self, patience: float) -> None:
        """Send `begin`, and repeat it for this many seconds while no agent can serve it."""

        def send() -> Awaitable[tuple[Channel, Reply]]:
            fields = {"gtid": self._gtid, "deadline_ms": self._remaining_ms, **self._begin_fields}
            return self._agent.open("begin", TIMEOUT, **fields)

        self._opened, _ = await repeat(self._agent, send, time.monotonic() + patience)

    @property
    def _has_expired(self) -> bool:
        return time.monotonic() >= self._deadline

    @property
    def _remaining_ms(self) -> int:
        """Rounded up, so that a server's timeout follows the deadline."""
        return max(int((self._deadline - time.monotonic()) * 1000), 0) + 1
