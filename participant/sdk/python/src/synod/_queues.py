"""Releases a queue's worker from the scope or local transaction in which it was started.

An application often starts a worker at the queue's first use. The worker inherits that request's context, but then
serves all requests. It is recognized when it takes from a queue, in its loop, after other code has added to that
queue. A task that processes only its own scope's items stays under the guards, and so does one that borrows from a
pool which is built on a queue.
"""

import sys
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from ._context import enclosing_transactions, incoming, membership
from ._loops import is_in_loop

# The modules of the frames between a worker and the queue's storage.
_QUEUE_MODULES = ("queue", "asyncio.queues", "asyncio.tasks", __name__)


def watch_queues(module: Any) -> None:
    """Patch `queue` or `asyncio.queues`. A `LifoQueue` holds a pool's connections, and not jobs."""
    # Every `put` and `get` ends in these methods, which subclasses override. They run under the queue's mutex.
    for queue_class in (module.Queue, module.PriorityQueue):
        queue_class._put = _recording_producer(queue_class._put)
        queue_class._get = _releasing_worker(queue_class._get)


def _recording_producer(put: Callable[[Any, Any], None]) -> Callable[[Any, Any], None]:
    def record_and_put(queue: Any, item: Any) -> None:
        # The last two producers, each with the time of its last item. At least one of them differs from any consumer.
        producers = vars(queue).setdefault("_synod_producers", {})
        producer = _origin()
        producers.pop(producer, None)
        producers[producer] = time.monotonic()
        if len(producers) > 2:
            del producers[next(iter(producers))]
        put(queue, item)

    return record_and_put


def _releasing_worker(get: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def get_and_release(queue: Any) -> Any:
        item = get(queue)
        began_at = _origin()
        # An item with a cursor is a connection.
        if began_at and _is_shared(queue, began_at) and _is_worker() and not hasattr(type(item), "cursor"):
            membership.set(None)
            incoming.set(None)
            enclosing_transactions.set(())
        return item

    return get_and_release


def _origin() -> float | None:
    """Identify the context's scope, or else its latest local transaction, by the time at which that began."""
    if member := membership.get():
        return member.scope.opened_at
    transactions = enclosing_transactions.get()
    return transactions[-1].began_at if transactions else None


def _is_shared(queue: Any, began_at: float) -> bool:
    producers = vars(queue).get("_synod_producers", {})
    return any(producer != began_at and put_at >= began_at for producer, put_at in producers.items())


def _is_worker() -> bool:
    member = membership.get()
    is_inherited = not member.includes_caller() if member else not enclosing_transactions.get()[-1].is_own
    frame: FrameType | None = sys._getframe()
    while frame and frame.f_globals.get("__name__") in _QUEUE_MODULES:
        frame = frame.f_back
    return is_inherited and is_in_loop(frame)
