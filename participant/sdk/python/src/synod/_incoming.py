"""An incoming call. The view prepares its branches in its own thread or task, and the middleware then votes."""

import json
from collections.abc import Awaitable, Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from http import HTTPStatus
from typing import TypeVar

from ._agent import TIMEOUT, Agent, AgentLostError
from ._errors import SynodError, UsageError, from_reply
from ._io import Asyncio
from ._scope import Scope, trace_headers

T = TypeVar("T")

# Hidden from the application: a service to which a view passed it on would join too, and its vote would be lost.
CONTEXT_HEADER = "synod-context-bin"
HEADERS = (CONTEXT_HEADER, "traceparent", "tracestate")

incoming: ContextVar["IncomingRequest | None"] = ContextVar("synod_request", default=None)


@dataclass
class Verdict:
    headers: list[tuple[str, str]]
    # If set, it replaces the application's response.
    error: SynodError | None

    def problem(self) -> tuple[HTTPStatus, list[tuple[str, str]], bytes]:
        """Return the error as a problem detail (RFC 9457)."""
        status = HTTPStatus(self.error.status if self.error else 500)
        detail = str(self.error or "the view raised an exception")
        body = json.dumps({"title": status.phrase, "status": status, "detail": detail}).encode()
        content = [("content-type", "application/problem+json"), ("content-length", str(len(body)))]
        return status, content + self.headers, body

    def merge(self, headers: list[tuple[str, str]]) -> list[tuple[str, str]]:
        own = {name for name, _ in self.headers}
        return [(name, value) for name, value in headers if name.lower() not in own] + self.headers


class IncomingRequest:
    def __init__(self, method: str, headers: Mapping[str, str]) -> None:
        self.method, self.headers = method, headers
        self.scope: Scope | None = None
        self.error: Exception | None = None
        self.is_pending = False
        # A WSGI server runs an async view in an event loop that has ended by the time of the vote.
        self.allows_async = True

    async def finish(self, status: int) -> Verdict:
        """End the scope, given the status of the application's response."""
        self.is_pending = False
        if self.scope is None:
            return Verdict([], self.error if isinstance(self.error, SynodError) else None)
        is_success = 200 <= status < 300
        try:
            reply = await self.scope.end(self.error or (None if is_success else SynodError(f"status {status}")))
        except AgentLostError as error:
            return Verdict([], error)
        failure = from_reply(reply) if "error" in reply else None
        # A 500 is the framework's response to an exception, of which the agent may know more.
        is_replaced = is_success or (status == 500 and reply.get("status") != 500)
        return Verdict(list(reply.get("headers", {}).items()), failure if is_replaced else None)

    def abandon(self) -> None:
        if self.is_pending and self.scope:
            self.scope.channel.stream.close()


async def join(agent: Agent, view: Callable[[], Awaitable[T]]) -> T:
    request = incoming.get()
    if request is None or request.is_pending:
        raise UsageError("`join` marks one view per request, which must be under a SynodMiddleware")
    if isinstance(agent.runtime, Asyncio) and not request.allows_async:
        raise UsageError("an async view can join only under ASGI")
    request.is_pending = True
    try:
        headers = {**request.headers, **trace_headers()}
        channel, opening = await agent.open("join", TIMEOUT, method=request.method, headers=headers)
        scope = request.scope = Scope(agent, channel, "callee", opening)
        async with scope.activate():
            response = await view()
    except BaseException as error:
        request.error = error if isinstance(error, Exception) else SynodError("the view was cancelled")
        raise
    # If the view has handled a database error and reports it, its response is better than this error.
    request.error = SynodError("the view was cancelled")
    try:
        await scope.prepare()
        request.error = None
    except Exception as error:
        request.error = error
    return response
