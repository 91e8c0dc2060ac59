"""Connections to the agent. `participant/sdk/protocol.md` specifies what they carry."""

import abc
import hmac
import json
import random
import secrets
import ssl
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from ._errors import InDoubtError, RetryableError, UsageError, from_reply, in_doubt_from_reply
from ._io import Endpoint, Runtime, Stream
from ._reply import Fields, Reply, parse_reply, size_of_bodies
from ._settings import parse_addresses, variable
from ._stand_in import stand_in

VERSION = 6
DEFAULT_ADDRESS = "unix:///run/synod/agent.sock"

# For connecting, and for a request that the agent answers from memory.
TIMEOUT = 5.0
# The agent replies to `next` and `await_commit` after 5 s at the latest.
POLL_TIMEOUT = 10.0
RECONNECT_DELAY = 0.25

# How many seconds to keep repeating a request that no work has followed. The protocol prescribes these values.
BEGIN_TIMEOUT = 10.0
FIRST_BACKOFF = 0.02
MAX_BACKOFF = 1.0

MAX_IDLE_CHANNELS = 32

DEFAULT_LOCK_TIMEOUT_MS = 5_000


class AgentLostError(RetryableError):
    """No reply arrived, so the request may or may not have been processed."""


class ScopeChannel(abc.ABC):
    """Serves the requests of a scope."""

    @abc.abstractmethod
    async def exchange(self, op: str, timeout: float, /, **fields: Any) -> Reply:
        """Return the reply, even if it is an error."""

    @abc.abstractmethod
    def close(self) -> None: ...

    @abc.abstractmethod
    def release(self, agent: Agent) -> None:
        """Let another scope use the connection, after the reply to `end`."""

    async def request(self, op: str, timeout: float, /, **fields: Any) -> Reply:
        reply = await self.exchange(op, timeout, **fields)
        if reply.error == "in_doubt" and op in ("barrier", "resolve"):
            raise in_doubt_from_reply(reply)
        if reply.error:
            raise from_reply(reply)
        return reply

    async def after_prepare(self, undone: Fields) -> None:  # noqa: B027
        """Called when a scope's end scripts have run. The test mode has none, and commits a local transaction here."""


class Channel(ScopeChannel):
    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self._seq = 0
        self._is_lost = False
        self._is_polling = False
        self._may_poll = True

    async def exchange(self, op: str, timeout: float, /, **fields: Any) -> Reply:
        # A closed stream may still have lines in its buffer.
        if self._is_lost:
            raise AgentLostError("lost the connection to the agent in an earlier request")
        request = json.dumps({"op": op, "seq": self._seq + 1, **fields}).encode() + b"\n"
        try:
            self._seq += 1
            self.stream.send(request, timeout)
            self._is_polling = op == "next" or "next" in fields
            if self._is_polling and not self._may_poll:
                raise ConnectionAbortedError("the worker is stopping")
            line = await self.stream.receive(timeout)
            self._is_polling = False
            reply = self._decode_line(line)
            size = size_of_bodies(reply)
            return parse_reply(reply, await self.stream.receive_exactly(size, timeout) if size else b"")
        except BaseException as error:
            self._is_lost = True
            self.stream.close()
            if isinstance(error, OSError | EOFError | ValueError):
                raise AgentLostError(f"lost the connection to the agent: {error!r}") from error
            raise

    def close(self) -> None:
        self.stream.close()

    def release(self, agent: Agent) -> None:
        agent.release(self)

    def stop_polling(self) -> None:
        """Interrupt the current or the next wait for a job. An `end` that asks for that job is still sent."""
        self._may_poll = False
        if self._is_polling:
            self.stream.close()

    def _decode_line(self, line: bytes) -> Fields:
        if not line:
            raise ConnectionResetError("the agent closed the connection")
        reply = json.loads(line)
        if not isinstance(reply, dict):
            raise ValueError("the reply is not a JSON object")
        if reply.get("seq") != self._seq:
            raise ValueError(f"request {self._seq} got a reply with the number {reply.get('seq')}")
        return reply


def to_milliseconds(seconds: float | None) -> int | None:
    return None if seconds is None else max(round(seconds * 1000), 1)


class Agent:
    """A pool of channels to one agent, or to any of several."""

    def __init__(self, runtime: Runtime, address: str | None, tls: ssl.SSLContext | None) -> None:
        self.runtime = runtime
        self._address, self.tls = address, tls
        self._loaded_tls: ssl.SSLContext | None = None
        self._idle: deque[Channel] = deque()
        # Selects the address to try first.
        self._failure_count = 0
        # The latest that an agent has reported.
        self.lock_timeout_ms = DEFAULT_LOCK_TIMEOUT_MS

    @property
    def address(self) -> str:
        return self._address or variable("SYNOD_AGENT") or DEFAULT_ADDRESS

    async def open(self, op: str, timeout: float, /, **fields: Any) -> tuple[Channel, Reply]:
        """Send a request that is safe to repeat, and return its channel for the rest of the scope."""
        if replacement := stand_in():
            channel = replacement._connect(self)
            return channel, await channel.request(op, timeout, **fields)
        while True:
            idle = self._take_idle()
            channel = idle or await self._connect()
            try:
                reply = await channel.request(op, timeout, **fields)
                self.lock_timeout_ms = reply.lock_timeout_ms or self.lock_timeout_ms
                return channel, reply
            except AgentLostError:
                self._failure_count += 1
                self.close()
                if idle is None:
                    raise
            except BaseException:
                channel.stream.close()
                raise

    def release(self, channel: Channel) -> None:
        if len(self._idle) < MAX_IDLE_CHANNELS:
            self._idle.append(channel)
        else:
            channel.stream.close()

    def close(self) -> None:
        while channel := self._pop():
            channel.stream.close()

    def _pop(self) -> Channel | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _take_idle(self) -> Channel | None:
        while (channel := self._pop()) and not channel.stream.is_usable():
            channel.stream.close()
        return channel

    async def _connect(self) -> Channel:
        endpoints = parse_addresses(self.address, "the client's argument" if self._address else "SYNOD_AGENT")
        first, problems = self._failure_count, []
        for number in range(first, first + len(endpoints)):
            endpoint = self._with_tls(endpoints[number % len(endpoints)])
            try:
                channel = Channel(await self.runtime.connect(endpoint, TIMEOUT))
                await _handshake(channel, endpoint.token)
            except (OSError, AgentLostError) as error:
                problems.append(f"{endpoint.path or f'{endpoint.host}:{endpoint.port}'}: {error!r}")
            else:
                # Another thread or task may have changed the count in the meantime.
                if number != first:
                    self._failure_count = number
                return channel
        raise AgentLostError(
            f"cannot reach the agent; check SYNOD_AGENT ({'; '.join(problems)}); see "
            "https://synod.example/blob/main/coordinator/docs/develop/running.md#connecting-to-the-agent"
        )

    def _with_tls(self, endpoint: Endpoint) -> Endpoint:
        if endpoint.path or endpoint.token:
            return endpoint
        return replace(endpoint, tls=self.tls or self._reload_tls())

    def _reload_tls(self) -> ssl.SSLContext:
        try:
            self._loaded_tls = _tls_from_environment()
        except OSError:
            # A renewal may have replaced only some of the files so far.
            if self._loaded_tls is None:
                raise
        return self._loaded_tls


async def repeat[T](agent: Agent, send: Callable[[], Awaitable[T]], ends_at: float) -> T:
    """Repeat a request while no agent can serve it."""
    backoff = FIRST_BACKOFF
    while True:
        try:
            return await send()
        except RetryableError, InDoubtError:
            delay = random.uniform(0, backoff)
            if time.monotonic() + delay >= ends_at:
                raise
        await agent.runtime.sleep(delay)
        backoff = min(backoff * 2, MAX_BACKOFF)


async def _handshake(channel: Channel, token: str | None) -> None:
    nonce = secrets.token_hex(16)
    try:
        hello = await channel.request("hello", TIMEOUT, version=VERSION, nonce=nonce)
        if token is None:
            return

        def proof(side: str) -> str:
            return hmac.new(token.encode(), f"{side}:{nonce}:{hello.nonce}".encode(), "sha256").hexdigest()

        reply = await channel.request("authenticate", TIMEOUT, proof=proof("sdk"))
        if not hmac.compare_digest(reply.proof.encode(), proof("agent").encode()):
            raise UsageError("the process at the agent's address does not know the token")
    except BaseException:
        channel.stream.close()
        raise


def _tls_from_environment() -> ssl.SSLContext:
    if not (directory := variable("SYNOD_TLS_DIR")):
        raise UsageError("a tls:// address needs SYNOD_TLS_DIR, or the client's `tls` argument")
    context = ssl.create_default_context(cafile=Path(directory, "ca.crt"))
    context.load_cert_chain(Path(directory, "tls.crt"), Path(directory, "tls.key"))
    return context
