"""Reports the topics of published messages to the agent, so that its relay need not wait for the next poll.

A hint is only an optimization. One thread sends all of the process's, and drops those that fail.
"""

import contextlib
import os
import threading
import time
import weakref
from collections import defaultdict

from ._agent import TIMEOUT, Agent
from ._context import ambient_scope
from ._io import Blocking, run

# After a reply, topics are collected for this long, which limits the rate of requests.
COLLECTION_DELAY = 0.005
# A request takes the GIL from the publishers several times. So if there were this many publishes during that delay, the
# sender waits longer. The relay is still polling at short intervals after the previous hint.
BUSY_PUBLISH_COUNT = 4
BUSY_DELAY = 0.035
PAUSE_AFTER_FAILURE = 1.0
MAX_TOPICS_PER_REQUEST = 256

# Unlike a `WeakSet`, this can be copied while another thread changes it.
_clients: set[weakref.ref[Agent]] = set()


def add_client(agent: Agent) -> None:
    """Send a client's agent the hints of publishes outside any scope, for as long as that client exists."""
    _clients.add(weakref.ref(agent, _clients.discard))


def send_hint(topic: str, database: str | None) -> None:
    """Queue a hint. This neither blocks nor raises."""
    scope = ambient_scope()
    _sender.add(scope.agent if scope else None, database, topic)


class _Destination:
    """The sender's own connection to an agent. That of a client may belong to an event loop."""

    def __init__(self, client: Agent) -> None:
        self._agent = Agent(Blocking(), client.address, client.tls)
        self._paused_until = 0.0

    def send(self, database: str | None, topics: list[str]) -> None:
        if time.monotonic() < self._paused_until:
            return
        try:
            for start in range(0, len(topics), MAX_TOPICS_PER_REQUEST):
                part = topics[start : start + MAX_TOPICS_PER_REQUEST]
                channel, _ = run(self._agent.open("published", TIMEOUT, topics=part, database=database))
                self._agent.release(channel)
        except Exception:
            self._paused_until = time.monotonic() + PAUSE_AFTER_FAILURE


class _Sender:
    def __init__(self) -> None:
        # The client, if there is a scope, the database and the topic. `add` and `pop` are atomic.
        self._pending: set[tuple[Agent | None, str | None, str]] = set()
        self._has_pending = threading.Event()
        # An estimate is enough, so this has no lock.
        self._publish_count = 0
        # The first publish acquires this, and never releases it.
        self._start_lock = threading.Lock()
        self._default_client = Agent(Blocking(), None, None)
        self._destinations: dict[str, _Destination] = {}

    def add(self, client: Agent | None, database: str | None, topic: str) -> None:
        self._pending.add((client, database, topic))
        self._publish_count += 1
        if self._has_pending.is_set():
            return
        self._has_pending.set()
        if self._start_lock.acquire(blocking=False):
            # No thread can start while the interpreter shuts down.
            with contextlib.suppress(RuntimeError):
                threading.Thread(target=self._run, name="synod-hints", daemon=True).start()

    def _run(self) -> None:
        while self._has_pending.wait():
            self._has_pending.clear()
            self._send_pending()
            self._publish_count = 0
            time.sleep(COLLECTION_DELAY)
            if self._publish_count >= BUSY_PUBLISH_COUNT:
                time.sleep(BUSY_DELAY)

    def _send_pending(self) -> None:
        clients = [client for reference in _clients.copy() if (client := reference())] or [self._default_client]
        topics: defaultdict[tuple[_Destination, str | None], set[str]] = defaultdict(set)
        for _ in range(len(self._pending)):
            own_client, database, topic = self._pending.pop()
            for client in [own_client] if own_client else clients:
                topics[self._destination_of(client), database].add(topic)
        for (destination, database), names in topics.items():
            destination.send(database, list(names))

    def _destination_of(self, client: Agent) -> _Destination:
        address = client.address
        if address not in self._destinations:
            self._destinations[address] = _Destination(client)
        return self._destinations[address]


_sender = _Sender()


def _replace_sender() -> None:
    """A child has not inherited the thread, and may have inherited its locks in any state."""
    global _sender
    _sender = _Sender()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_replace_sender)
