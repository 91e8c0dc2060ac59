"""A scope's wait for a connection: first for a slot, and then for the driver's own pool."""

import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from ._context import is_managing_branch, setting
from ._database import Branch
from ._errors import DeadlineExceededError, RetryableError, is_checkout_timeout
from ._slots import Slot, Slots

if TYPE_CHECKING:
    from ._scope import Scope

# The seconds that a driver has for a login, even if the wait for a slot has used up the lock timeout.
MIN_CHECKOUT_TIMEOUT = 1.0
# How soon a waiter checks again if it had nothing to report, or could not report it.
REPORT_RECHECK_DELAY = 0.25

Connect = Callable[[float], Awaitable[Branch]]


class PoolWait:
    def __init__(self, scope: Scope, database: str | None) -> None:
        self._scope = scope
        self._runtime = scope.agent.runtime
        self._database = database
        self._pool_name = "the pool" if database is None else f"the pool of the database `{database}`"
        self._times_out_at = time.monotonic() + scope.lock_timeout

    async def acquire_slot(self, slots: Slots, depth: int) -> Slot:
        scope = self._scope
        is_initiator = scope.kind == "initiator"
        slot = Slot(slots, gtid=scope.progress.gtid, is_initiator=is_initiator, began_at=scope.began_at, depth=depth)
        try:
            if not slots.enqueue(slot, min(scope.lock_timeout, scope.remaining)):
                raise self._overload_error()
            if not slot.is_granted:
                await self._wait_for(slot)
        except BaseException:
            slot.release()
            raise
        return slot

    async def check_out(self, connect: Connect) -> Branch:
        """Take a connection from the driver's pool, which code outside any scope can exhaust."""
        timeout = max(self._times_out_at - time.monotonic(), MIN_CHECKOUT_TIMEOUT)
        with setting(is_managing_branch, True):
            if timeout >= self._scope.remaining:
                return await connect(self._scope.remaining)
            try:
                async with self._runtime.limit(timeout):
                    return await connect(timeout)
            except Exception as error:
                if not is_checkout_timeout(error):
                    raise
                raise RetryableError(
                    f"{self._pool_name} provided no connection in time; check that the database is reachable, and "
                    "that other code does not exhaust the pool"
                ) from error

    async def _wait_for(self, slot: Slot) -> None:
        ends_at = min(self._times_out_at, time.monotonic() + self._scope.remaining)
        while True:
            await slot.slots.wait(self._runtime, slot, ends_at, until_stall=bool(slot.gtid))
            if slot.is_granted:
                return
            if time.monotonic() >= ends_at:
                raise self._timeout_error()
            delay = await self._report(slot.slots)
            await slot.slots.wait(self._runtime, slot, min(time.monotonic() + delay, ends_at))

    async def _report(self, slots: Slots) -> float:
        """Send `pool_wait` if the scope could be part of a deadlock. Return the delay until the next report."""
        # The request of other work in the scope may take long, as one for a lock does.
        if not self._scope.may_block_others or self._scope.is_requesting:
            return REPORT_RECHECK_DELAY
        if not (holders := slots.youngest_holders()):
            return REPORT_RECHECK_DELAY
        try:
            reply = await self._scope.request("pool_wait", database=self._database, holders=holders)
        except RetryableError as error:
            if self._scope.kind == "callee" and error.reason == "deadlock":
                slots.reserve_for_callees()
            raise
        return REPORT_RECHECK_DELAY if reply.delay_ms is None else reply.delay_ms / 1000

    def _overload_error(self) -> RetryableError:
        error = RetryableError(
            f"{self._pool_name} is overloaded, so the transaction was rejected instead of queued; "
            "retry later, reduce the load, or enlarge the pool"
        )
        error.reason = "overload"
        return error

    def _timeout_error(self) -> Exception:
        if self._scope.is_expired:
            return DeadlineExceededError("the deadline expired while other branches held the pool's connections")
        return RetryableError(
            f"{self._pool_name} had no free connection within the lock timeout of {self._scope.lock_timeout:g} s; "
            "enlarge the pool, shorten its transactions, or raise the agent's lock_timeout_ms"
        )
