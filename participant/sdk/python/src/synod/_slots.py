"""The queue for a pool's connections. "Pools" in `participant/sdk/protocol.md` specifies it."""

import bisect
import itertools
import operator
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable
from concurrent.futures import Future

from ._io import Runtime

# A pool that has waiters and grants no slot for this many seconds is stalled, and may be part of a deadlock.
STALL_THRESHOLD = 0.025
# The seconds for which a pool keeps a slot for callees after one of them was a deadlock's victim.
RESERVATION_TIME = 5.0
# The protocol's limit for `pool_wait`.
MAX_REPORTED_HOLDERS = 64
# How many more grants than waiters are remembered, so that the wait of a burst can be estimated.
SPARE_GRANT_TIMES = 1024
# A queue is flooded once it has admitted this many scopes without becoming empty, and has served at most half of them.
MAX_BURST_SIZE = 200
# The fraction of its time limit for which a transaction may have to wait, during a burst and in a standing queue.
BURST_WAIT_DIVISOR = 4
STANDING_WAIT_DIVISOR = 20

_arrivals = itertools.count()
_rank = operator.attrgetter("rank")


class Slot:
    """A scope's right to one connection, or its request for that. `began_at` is the scope's start, as a Unix time."""

    def __init__(self, slots: Slots, *, gtid: str, is_initiator: bool, began_at: float, depth: int) -> None:
        self.slots = slots
        self.gtid = gtid
        self.is_initiator = is_initiator
        self.depth = depth
        # Whether a reservation skips it.
        self.yields_to_callees = is_initiator and not depth
        # A gtid is a UUIDv7, whose first 12 digits are the Unix time in milliseconds.
        age = gtid.replace("-", "") or f"{int(began_at * 1000):012x}"
        self.rank = (-depth, age, next(_arrivals))
        self.is_granted = False
        self.wakeup: Future[None] | None = None

    def release(self) -> None:
        self.slots.release(self)

    def wake(self) -> None:
        if self.wakeup and not self.wakeup.done():
            self.wakeup.set_result(None)


class Slots:
    """Grants slots to the oldest scope first, and leaves the last connection for `outside`.

    A scope's depth is the number of this pool's holders in whose `outside` it has begun. Those may be waiting for it,
    so deeper scopes go first. One that is deeper than all holders also gets the last connection, because no other
    might be released.
    """

    def __init__(self, max_connections: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._max_connections = max_connections
        self._clock = clock
        self._lock = threading.Lock()
        self._held: set[Slot] = set()
        # Sorted by rank.
        self._waiting: list[Slot] = []
        # When the queue last became non-empty, followed by the time of each grant since then.
        self._progress: deque[float] = deque()
        # Whether the queue has outgrown a burst since it was last empty.
        self._is_flooded = False
        # The waiters that want to learn of a stall. Only the first watches the clock, and it wakes the next when it
        # leaves. Otherwise a long queue would wake all of them 40 times a second.
        self._watchers: OrderedDict[Slot, None] = OrderedDict()
        self._reserved_until = clock()

    def enqueue(self, slot: Slot, max_wait: float) -> bool:
        """Request a slot. Return false if the pool is overloaded, given the seconds that the scope can wait."""
        with self._lock:
            if not self._waiting:
                self._progress = deque([self._clock()])
                self._is_flooded = False
            index = bisect.bisect(self._waiting, slot.rank, key=_rank)
            ahead_count = index
            if not slot.yields_to_callees and not self._admits_initiator():
                ahead_count = sum(not older.yields_to_callees for older in self._waiting[:index])
            if slot.gtid and self._is_overloaded(ahead_count, max_wait):
                return False
            self._waiting.insert(index, slot)
            grant_count, waiter_count = len(self._progress) - 1, len(self._waiting)
            self._is_flooded |= grant_count + waiter_count >= MAX_BURST_SIZE and waiter_count >= grant_count
            self._grant()
            return True

    async def wait(self, runtime: Runtime, slot: Slot, ends_at: float, *, until_stall: bool = False) -> None:
        """Wait until the slot is granted, the time has come, or optionally the pool is stalled."""
        try:
            while True:
                with self._lock:
                    if until_stall:
                        # The pool may have stalled because of a reservation that has ended since.
                        self._grant()
                        self._watchers.setdefault(slot)
                    stalls_at = self._progress[-1] + STALL_THRESHOLD
                    wakes_at = min(ends_at, stalls_at) if self._first_watcher() is slot else ends_at
                    timeout = wakes_at - self._clock()
                    if slot.is_granted or timeout <= 0:
                        return
                    slot.wakeup = Future()
                await runtime.wait(slot.wakeup, timeout)
        finally:
            self._stop_watching(slot)

    def release(self, slot: Slot) -> None:
        """Give up a slot, or its place in the queue."""
        with self._lock:
            self._held.discard(slot)
            index = bisect.bisect_left(self._waiting, slot.rank, key=_rank)
            if index < len(self._waiting) and self._waiting[index] is slot:
                del self._waiting[index]
            self._grant()

    def reserve_for_callees(self) -> None:
        """Keep initiators from holding all slots for a few seconds.

        If two services call each other, their queued initiators would otherwise fill both pools again after each
        victim.
        """
        with self._lock:
            self._reserved_until = self._clock() + RESERVATION_TIME

    def youngest_holders(self) -> list[str]:
        """Return the field `holders` of `pool_wait`."""
        with self._lock:
            return sorted(slot.gtid for slot in self._held if slot.gtid)[-MAX_REPORTED_HOLDERS:]

    def _is_overloaded(self, ahead_count: int, max_wait: float) -> bool:
        """Expect the waiters ahead of a new one to take as long as the same number of recent grants did."""
        slot_count = self._max_connections - 1
        expected_wait = self._clock() - self._progress[max(len(self._progress) - 1 - ahead_count, 0)]
        return ahead_count >= slot_count and expected_wait > self._tolerable_wait(max_wait)

    def _tolerable_wait(self, max_wait: float) -> float:
        """Return a shorter time once the queue is too large or too old for a burst, as in CoDel."""
        is_standing = self._is_flooded or self._clock() - self._progress[0] > max_wait
        return max_wait / (STANDING_WAIT_DIVISOR if is_standing else BURST_WAIT_DIVISOR)

    def _grant(self) -> None:
        while len(self._held) < self._max_connections and (first := self._first_admitted()):
            is_last = len(self._held) == self._max_connections - 1
            if is_last and any(slot.depth >= first.depth for slot in self._held):
                break
            self._waiting.remove(first)
            self._held.add(first)
            first.is_granted = True
            first.wake()
            self._progress.append(self._clock())
        while len(self._progress) > len(self._waiting) + SPARE_GRANT_TIMES:
            self._progress.popleft()

    def _first_admitted(self) -> Slot | None:
        admits_initiator = self._admits_initiator()
        return next((slot for slot in self._waiting if admits_initiator or not slot.yields_to_callees), None)

    def _admits_initiator(self) -> bool:
        if self._clock() >= self._reserved_until:
            return True
        initiator_count = sum(slot.is_initiator for slot in self._held)
        slot_count = self._max_connections - 1
        return initiator_count == 0 or initiator_count + 1 < slot_count

    def _first_watcher(self) -> Slot | None:
        return next(iter(self._watchers), None)

    def _stop_watching(self, slot: Slot) -> None:
        with self._lock:
            slot.wakeup = None
            was_first = self._first_watcher() is slot
            self._watchers.pop(slot, None)
            if was_first and (successor := self._first_watcher()):
                successor.wake()
