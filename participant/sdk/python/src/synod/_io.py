"""What differs between threads and asyncio.

Everything above this module is written once, as coroutines. With `Blocking` they never suspend, so that
`run` can complete one without an event loop.
"""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import inspect
import os
import socket
import ssl
import sys
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any, Protocol

from ._errors import UsageError

Action = Callable[[], Coroutine[Any, Any, None]]

# After this long, the agent terminates the connection that is rolling back.
CLEANUP_WAIT = 0.5


@dataclass(frozen=True)
class Endpoint:
    path: str | None = None
    host: str | None = None
    port: int | None = None
    tls: ssl.SSLContext | None = None
    token: str | None = None


class Stream(Protocol):
    def send(self, line: bytes, timeout: float) -> None: ...

    async def receive(self, timeout: float) -> bytes:
        """Return the next line, or what was read before the end of the stream."""

    async def receive_exactly(self, size: int, timeout: float) -> bytes:
        """Return the next `size` bytes, or raise `EOFError`."""

    def is_usable(self) -> bool: ...

    def close(self) -> None: ...


class Lock(AbstractAsyncContextManager[Any], Protocol):
    def locked(self) -> bool: ...


class Runtime(Protocol):
    async def connect(self, endpoint: Endpoint, timeout: float) -> Stream: ...

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, future: Future[None], timeout: float) -> None:
        """Wait until a future is done, or the timeout has passed."""

    def schedule(self, seconds: float, action: Action) -> Callable[[], object]:
        """Run `action` after a delay, even if the caller is blocked. Return a function that cancels the wait."""

    def run_in_background(self, action: Action) -> None:
        """Run `action` in a new thread or task, with a copy of the caller's context variables."""

    async def run_each[T](self, action: Callable[[T], Awaitable[None]], items: Sequence[T]) -> None:
        """Run an action for each item, concurrently if that needs no threads. None is running when this raises."""

    def new_lock(self) -> Lock: ...

    def limit(self, seconds: float) -> AbstractAsyncContextManager[Any]:
        """Interrupt the block with `TimeoutError`, if that is possible."""

    async def clean_up(self, cleanup: Coroutine[Any, Any, None]) -> None:
        """Complete `cleanup` even if the caller is cancelled. If it hangs, continue without it where possible."""

    def stops_worker(self, error: BaseException) -> bool:
        """Return whether an error is meant for a worker, and is not just a failure of its handler."""


def run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Complete a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value  # type: ignore[no-any-return]
    coroutine.close()
    raise TypeError("a synod.Client cannot await; use synod.AsyncClient")


async def invoke[T](function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a blocking function of the application."""
    result = function(*args, **kwargs)
    # The work of such a result would run after the commit, or never.
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result):
        if inspect.iscoroutine(result):
            result.close()
        raise UsageError(f"{function!r} is async or a generator; synod.Client needs a plain function")
    return result


async def invoke_async[T](function: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any) -> T:
    """Call an async function of the application."""
    result = function(*args, **kwargs)
    if not inspect.isawaitable(result):
        raise UsageError(f"{function!r} is not async; use synod.Client")
    return await result


class Blocking:
    async def connect(self, endpoint: Endpoint, timeout: float) -> Stream:
        if endpoint.path:
            return _SocketStream(_connect_unix(endpoint.path, timeout))
        sock = socket.create_connection((endpoint.host, endpoint.port or 0), timeout)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if endpoint.tls:
            sock = endpoint.tls.wrap_socket(sock, server_hostname=endpoint.host)
        return _SocketStream(sock)

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    async def wait(self, future: Future[None], timeout: float) -> None:
        concurrent.futures.wait([future], timeout)

    def schedule(self, seconds: float, action: Action) -> Callable[[], object]:
        timer = threading.Timer(seconds, lambda: run(action()))
        timer.start()
        return timer.cancel

    def run_in_background(self, action: Action) -> None:
        context = contextvars.copy_context()
        threading.Thread(target=lambda: context.run(run, action()), name="synod", daemon=True).start()

    async def run_each[T](self, action: Callable[[T], Awaitable[None]], items: Sequence[T]) -> None:
        for item in items:
            await action(item)

    def new_lock(self) -> Lock:
        return _ThreadLock()

    def limit(self, seconds: float) -> AbstractAsyncContextManager[Any]:
        return contextlib.nullcontext()

    async def clean_up(self, cleanup: Coroutine[Any, Any, None]) -> None:
        await cleanup

    def stops_worker(self, error: BaseException) -> bool:
        return False


class Asyncio:
    def __init__(self) -> None:
        # The event loop holds its tasks only weakly.
        self._tasks: set[asyncio.Task[Any]] = set()

    async def connect(self, endpoint: Endpoint, timeout: float) -> Stream:
        # The default limit would reject a line of more than 64 KiB.
        async with asyncio.timeout(timeout):
            if endpoint.path:
                streams = await asyncio.open_unix_connection(endpoint.path, limit=sys.maxsize)
            else:
                streams = await asyncio.open_connection(
                    endpoint.host, endpoint.port, ssl=endpoint.tls, limit=sys.maxsize
                )
        return _AsyncioStream(*streams)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait(self, future: Future[None], timeout: float) -> None:
        await asyncio.wait([asyncio.wrap_future(future)], timeout=timeout)

    def schedule(self, seconds: float, action: Action) -> Callable[[], object]:
        return asyncio.get_running_loop().call_later(seconds, lambda: self._spawn(action())).cancel

    def run_in_background(self, action: Action) -> None:
        self._spawn(action())

    async def run_each[T](self, action: Callable[[T], Awaitable[None]], items: Sequence[T]) -> None:
        if len(items) == 1:
            return await action(items[0])
        results = await asyncio.gather(*map(action, items), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result

    def new_lock(self) -> Lock:
        return asyncio.Lock()

    def limit(self, seconds: float) -> AbstractAsyncContextManager[Any]:
        return asyncio.timeout(seconds)

    async def clean_up(self, cleanup: Coroutine[Any, Any, None]) -> None:
        await asyncio.wait([self._spawn(cleanup)], timeout=CLEANUP_WAIT)

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def stops_worker(self, error: BaseException) -> bool:
        # A handler also raises `CancelledError` if it awaits another task that was cancelled.
        if isinstance(error, asyncio.CancelledError) and (task := asyncio.current_task()):
            return task.cancelling() > 0
        return not isinstance(error, Exception)


def _connect_unix(path: str, timeout: float) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.settimeout(timeout)
        sock.connect(path)
    except OSError:
        sock.close()
        raise
    return sock


class _ThreadLock:
    def __init__(self) -> None:
        self._lock = threading.Lock()

    def locked(self) -> bool:
        return self._lock.locked()

    async def __aenter__(self) -> None:
        self._lock.acquire()

    async def __aexit__(self, *_: object) -> None:
        self._lock.release()


class _SocketStream:
    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._received = bytearray()
        _sockets.add(sock)

    def send(self, line: bytes, timeout: float) -> None:
        self._socket.settimeout(timeout)
        # An agent that has shut down may have sent its reply in advance.
        with contextlib.suppress(ConnectionError, ssl.SSLEOFError):
            self._socket.sendall(line)

    async def receive(self, timeout: float) -> bytes:
        self._socket.settimeout(timeout)
        searched = 0
        while (newline := self._received.find(b"\n", searched)) < 0:
            searched = len(self._received)
            if not self._read():
                return self._take(searched)
        return self._take(newline + 1)

    async def receive_exactly(self, size: int, timeout: float) -> bytes:
        self._socket.settimeout(timeout)
        while len(self._received) < size:
            if not self._read():
                raise EOFError("the agent closed the connection")
        return self._take(size)

    def _read(self) -> bool:
        """Add to the buffer. Return false at the end of the stream."""
        chunk = self._socket.recv(1 << 16)
        self._received += chunk
        return bool(chunk)

    def _take(self, size: int) -> bytes:
        taken = bytes(self._received[:size])
        del self._received[:size]
        return taken

    def is_usable(self) -> bool:
        return self._socket.fileno() >= 0

    def close(self) -> None:
        # Closing alone would not wake a thread that is reading.
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class _AsyncioStream:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._loop, self._pid = asyncio.get_running_loop(), os.getpid()

    def send(self, line: bytes, timeout: float) -> None:
        # uvloop raises an error on a closed transport, although the agent may have sent its reply in advance.
        if not self._writer.is_closing():
            self._writer.write(line)

    async def receive(self, timeout: float) -> bytes:
        async with asyncio.timeout(timeout):
            return await self._reader.readline()

    async def receive_exactly(self, size: int, timeout: float) -> bytes:
        async with asyncio.timeout(timeout):
            return await self._reader.readexactly(size)

    def is_usable(self) -> bool:
        is_own = self._loop is asyncio.get_running_loop() and self._pid == os.getpid()
        return is_own and not self._reader.at_eof() and not self._writer.is_closing()

    def close(self) -> None:
        if self._pid == os.getpid() and not self._loop.is_closed():
            self._writer.transport.abort()


_sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_inherited() -> None:
    """Keep a child from reading its parent's replies, and from hiding its parent's death from the agent."""
    for sock in list(_sockets):
        sock.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited)
