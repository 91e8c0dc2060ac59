"""Limits how many of a pool's connections are in branches."""

import threading
from concurrent.futures import Future

from ._io import Runtime


class Slots:
    """Grants the right to one connection each, and leaves the last connection for `outside`.

    A scope's depth is the number of scopes with branches in whose `outside` it has begun. Those may be waiting for it,
    so deeper scopes go first. One that is deeper than all holders also gets the last connection, because no other
    might be released.
    """

    def __init__(self, max_connections: int) -> None:
        self._max_connections = max_connections
        self._lock = threading.Lock()
        self._held: set[Slot] = set()
        # In order of arrival.
        self._waiting: list[Slot] = []

    async def acquire(self, runtime: Runtime, depth: int, timeout: float) -> "Slot":
        """Wait for a slot, or raise `TimeoutError`."""
        slot = Slot(self, depth)
        try:
            with self._lock:
                if not self._waiting and len(self._held) < self._max_connections - 1:
                    self._held.add(slot)
                    return slot
                slot.granted = Future()
                self._waiting.append(slot)
                self._grant()
            if not slot.granted.done():
                await runtime.wait(slot.granted, timeout)
        except BaseException:
            slot.release()
            raise
        return slot

    def release(self, slot: "Slot") -> None:
        """Give up a slot, or its place in the queue."""
        with self._lock:
            if slot in self._held:
                self._held.remove(slot)
            elif slot in self._waiting:
                self._waiting.remove(slot)
            self._grant()

    def _grant(self) -> None:
        while self._waiting and len(self._held) < self._max_connections:
            deepest = max(self._waiting, key=lambda slot: slot.depth)
            is_last = len(self._held) == self._max_connections - 1
            if is_last and any(slot.depth >= deepest.depth for slot in self._held):
                return
            self._waiting.remove(deepest)
            if deepest.granted.set_running_or_notify_cancel():
                self._held.add(deepest)
                deepest.granted.set_result(None)


class Slot:
    # Only for a slot that has been queued.
    granted: Future[None]

    def __init__(self, slots: Slots, depth: int) -> None:
        self._slots = slots
        self.depth = depth

    def release(self) -> None:
        self._slots.release(self)
