"""Gives the calls of transactions their own request threads.

A blocking server has a limited number of threads, and an initiator keeps its thread while it waits for a call. If two
services call each other, a burst of initiators would take all threads of both, and their calls would wait behind the
rest of the burst. So calls get as many threads again, which no other request can take.
"""

import functools
import importlib
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from ._context import ambient_scope, incoming
from ._incoming import CONTEXT_HEADER
from ._patching import wrap_method


def reserve_threads_for_calls() -> None:
    """Give calls their own threads in Gunicorn's `gthread` worker, and in AnyIO, which runs Starlette's blocking views.

    A middleware calls this when it is created. It affects only the libraries that the process has imported.
    """
    if "gunicorn" in sys.modules:
        _patch_gunicorn()
    if "anyio" in sys.modules:
        _patch_anyio()


@functools.cache
def _patch_gunicorn() -> None:
    def enqueue(enqueue_req: Callable[..., None], worker: Any, connection: object) -> None:
        if not isinstance(worker.tpool, _Readers):
            _divide_threads(worker)
        enqueue_req(worker, connection)

    # A worker creates its pool before it loads the application, so it is changed at its first connection.
    wrap_method(importlib.import_module("gunicorn.workers.gthread").ThreadWorker, "enqueue_req", enqueue)


class _Readers(ThreadPoolExecutor):
    """Threads that read a request's headers, and then wait while another thread runs the application.

    If they ran it themselves, each would keep its own connection in Django.
    """


def _divide_threads(worker: Any) -> None:
    for_calls = ThreadPoolExecutor(worker.cfg.threads)
    for_others = worker.tpool
    worker.tpool = _Readers(worker.cfg.worker_connections)

    def hand_over(handle: Callable[..., object], request: Any, *arguments: object) -> object:
        is_call = any(name.lower() == CONTEXT_HEADER for name, _ in request.headers)
        return (for_calls if is_call else for_others).submit(handle, request, *arguments).result()

    for name in ("handle_request", "handle_http2_request"):
        if hasattr(worker, name):
            wrap_method(worker, name, hand_over)


@functools.cache
def _patch_anyio() -> None:
    import anyio.lowlevel
    import anyio.to_thread

    call_limiter = anyio.lowlevel.RunVar[anyio.CapacityLimiter | None]("synod_call_limiter", None)

    def choose_limiter() -> anyio.CapacityLimiter | None:
        scope, request = ambient_scope(), incoming.get()
        if scope and scope.is_open and not scope.is_async:
            # The scope has been admitted to a thread, which waits for this one. It may hold a connection already.
            return anyio.CapacityLimiter(1)
        if request is None or not request.carries_transaction:
            return None
        if call_limiter.get() is None:
            call_limiter.set(anyio.CapacityLimiter(anyio.to_thread.current_default_thread_limiter().total_tokens))
        return call_limiter.get()

    async def run(run_sync: Callable[..., Awaitable[object]], *arguments: object, **options: object) -> object:
        options["limiter"] = options.get("limiter") or choose_limiter()
        return await run_sync(*arguments, **options)

    wrap_method(anyio.to_thread, "run_sync", run)
