"""The middleware for Starlette and other ASGI applications. FastAPI and Django have their own."""

import asyncio
import contextlib
import copy
import functools
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, MutableMapping
from typing import Any

from . import SynodError
from .integration import (
    CONTEXT_HEADER,
    REQUEST_HEADERS,
    IncomingRequest,
    RouteList,
    Verdict,
    reserve_threads_for_calls,
    run_blocking,
    wait_for_hooks,
)

__all__ = ["SynodMiddleware"]

logger = logging.getLogger("synod")

_Message = MutableMapping[str, Any]
_Send = Callable[[_Message], Awaitable[None]]
_Receive = Callable[[], Awaitable[_Message]]


class SynodMiddleware:
    """Rejects a request that carries a transaction unless its route joins, and adds the vote to the response.

    `joins` lists the routes whose views are marked with `join`, as in `["POST /reservations/{item}"]`. It can also be a
    function that finds the view for an ASGI scope, and returns whether it has that mark.
    """

    def __init__(
        self, app: Callable[..., Awaitable[None]], *, joins: Iterable[str] | Callable[[_Message], bool] = ()
    ) -> None:
        self.app = app
        self._joins = joins if callable(joins) else RouteList(joins)
        reserve_threads_for_calls()

    async def __call__(self, scope: _Message, receive: _Receive, send: _Send) -> None:
        if scope["type"] == "lifespan":
            return await self.app(scope, lambda: _receive_lifespan_event(receive), send)
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        headers: dict[str, str] = {}
        for name, value in _decode(scope["headers"]):
            if name in REQUEST_HEADERS:
                headers[name] = f"{headers[name]},{value}" if name in headers else value
        scope["headers"] = [pair for pair in scope["headers"] if pair[0] != CONTEXT_HEADER.encode()]
        request = IncomingRequest(
            scope["method"], scope["path"], headers, sees_marks=callable(self._joins), allows_async=True
        )
        request.on_response = functools.partial(_defer_background_tasks, _running_loop())
        if isinstance(self._joins, RouteList):
            request.route = self._joins.find(scope["method"], _path_in_application(scope))
        if request.carries_transaction and not self._route_joins(scope):
            return await _send_problem(send, request.rejection())
        with request.activate():
            async with _reporting_errors(request, send) as send_or_hold:
                await self._handle(request, scope, receive, send_or_hold)

    def _route_joins(self, scope: _Message) -> bool:
        if isinstance(self._joins, RouteList):
            return self._joins.matches(scope["method"], _path_in_application(scope))
        return self._joins(scope)

    async def _handle(self, request: IncomingRequest, scope: _Message, receive: _Receive, send: _Send) -> None:
        is_replaced = False

        async def send_with_vote(message: _Message) -> None:
            nonlocal is_replaced
            if message["type"] == "http.response.start" and request.is_pending:
                verdict = await _finish(request, message["status"])
                if verdict.error:
                    is_replaced = True
                    await _send_problem(send, verdict)
                    # Stop the application, which would go on to run the background tasks of a successful response.
                    if request.is_success(message["status"]):
                        raise verdict.error
                message["headers"] = _encode(verdict.merge(_decode(message.get("headers", ()))))
            if not is_replaced:
                await send(message)

        try:
            await self.app(scope, receive, send_with_vote)
        except Exception as error:
            if is_replaced and isinstance(error, SynodError):
                return
            if not request.is_pending:
                raise
            verdict = await _finish(request, 500)
            # Starlette would send its 500 from outside this middleware, and the caller would not learn the cause.
            if verdict.error or verdict.headers:
                # uvicorn closes the connection after the exception, which would fail the caller's next call on it.
                if verdict.error is None and scope.get("http_version") == "1.1":
                    verdict.headers.append(("connection", "close"))
                await _send_problem(send, verdict)
            if verdict.error is None:
                raise


def _path_in_application(scope: _Message) -> str:
    return str(scope["path"].removeprefix(scope.get("root_path", "")))


def _defer_background_tasks(loop: asyncio.AbstractEventLoop | None, request: IncomingRequest, response: Any) -> Any:
    """Make the background tasks of a Starlette response depend on the commit."""
    background = getattr(response, "background", None) if callable(response) else None
    if not callable(background):
        return response

    async def run_in_loop() -> None:
        if loop is None or _running_loop() is loop:
            await background()
        elif loop.is_closed():
            # A test client has a loop for each request.
            asyncio.run(background())
        else:
            asyncio.run_coroutine_threadsafe(background(), loop).result()

    # A view may return the same object each time.
    response = copy.copy(response)
    response.background = request.after_response(run_in_loop)
    return response


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


@contextlib.asynccontextmanager
async def _reporting_errors(request: IncomingRequest, send: _Send) -> AsyncIterator[_Send]:
    """Respond with the status of a Synod error that the block raises before it has responded."""
    has_responded = False
    held: list[_Message] = []

    async def send_or_hold(message: _Message) -> None:
        nonlocal has_responded
        # A Starlette application inside this middleware, such as a mounted one, sends its 500 before it raises.
        may_be_unhandled = message.get("status") == 500 and Verdict.for_exception(sys.exception()).error
        if held or (may_be_unhandled and not request.has_voted):
            held.append(message)
        else:
            has_responded = True
            await send(message)

    try:
        yield send_or_hold
    except Exception as error:
        verdict = Verdict.for_exception(error)
        if has_responded or verdict.error is None:
            raise
        logger.warning("responding with status %d", verdict.error.status, exc_info=True)
        held.clear()
        await _send_problem(send, verdict)
    finally:
        for message in held:
            await send(message)


async def _receive_lifespan_event(receive: _Receive) -> _Message:
    """Delay the application's shutdown, which closes the pools that waiting after-commit hooks may need."""
    event = await receive()
    if event["type"] == "lifespan.shutdown":
        await asyncio.to_thread(wait_for_hooks)
    return event


async def _finish(request: IncomingRequest, status: int) -> Verdict:
    if request.is_blocking:
        return await asyncio.to_thread(run_blocking, request.finish(status))
    return await request.finish(status)


async def _send_problem(send: _Send, verdict: Verdict) -> None:
    status, headers, body = verdict.problem()
    await send({"type": "http.response.start", "status": status.value, "headers": _encode(headers)})
    await send({"type": "http.response.body", "body": body})


def _decode(headers: Any) -> list[tuple[str, str]]:
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]


def _encode(headers: list[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]
