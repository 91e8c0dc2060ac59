"""The middleware for FastAPI, Starlette, Django and other ASGI applications."""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from ._incoming import CONTEXT_HEADER, HEADERS, IncomingRequest, Verdict, incoming
from ._io import Blocking, run

_Message = MutableMapping[str, Any]
_Send = Callable[[_Message], Awaitable[None]]
_Receive = Callable[[], Awaitable[_Message]]


class SynodMiddleware:
    """Adds the vote to the responses of views that are marked with `join`. Other requests pass through."""

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self.app = app

    async def __call__(self, scope: _Message, receive: _Receive, send: _Send) -> None:
        if scope["type"] != "http":
            return await self.app(scope, receive, send)
        headers: dict[str, str] = {}
        for name, value in _decode(scope["headers"]):
            if name in HEADERS:
                headers[name] = f"{headers[name]},{value}" if name in headers else value
        scope["headers"] = [pair for pair in scope["headers"] if pair[0] != CONTEXT_HEADER.encode()]
        request, is_replaced = IncomingRequest(scope["method"], headers), False

        async def send_with_vote(message: _Message) -> None:
            nonlocal is_replaced
            if message["type"] == "http.response.start" and request.is_pending:
                verdict = await _finish(request, message["status"])
                if is_replaced := verdict.error is not None:
                    await _send_problem(send, verdict)
                message["headers"] = _encode(verdict.merge(_decode(message.get("headers", ()))))
            if not is_replaced:
                await send(message)

        token = incoming.set(request)
        try:
            await self.app(scope, receive, send_with_vote)
        except Exception:
            if not request.is_pending:
                raise
            verdict = await _finish(request, 500)
            # Starlette would send its 500 from outside this middleware, and the caller would not learn the cause.
            if verdict.error or verdict.headers:
                await _send_problem(send, verdict)
            if verdict.error is None:
                raise
        finally:
            incoming.reset(token)
            request.abandon()


async def _finish(request: IncomingRequest, status: int) -> Verdict:
    if request.scope and isinstance(request.scope.agent.runtime, Blocking):
        return await asyncio.to_thread(run, request.finish(status))
    return await request.finish(status)


async def _send_problem(send: _Send, verdict: Verdict) -> None:
    status, headers, body = verdict.problem()
    await send({"type": "http.response.start", "status": status.value, "headers": _encode(headers)})
    await send({"type": "http.response.body", "body": body})


def _decode(headers: Any) -> list[tuple[str, str]]:
    return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in headers]


def _encode(headers: list[tuple[str, str]]) -> list[tuple[bytes, bytes]]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]
