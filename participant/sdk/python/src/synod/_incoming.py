"""The interface for a server framework.

A view that joins prepares its branches in its own thread or task. The middleware then votes, once it knows the status.
"""

import contextlib
import json
import re
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from http import HTTPStatus
from typing import TypeVar

from ._agent import TIMEOUT, Agent, AgentLostError
from ._context import ambient_scope, incoming, require, setting
from ._database import outside
from ._errors import (
    REPEATED_BY_PROXIES,
    RetryableError,
    SynodError,
    UsageError,
    after_step,
    describe,
    from_reply,
    unwrap,
)
from ._io import Asyncio
from ._scope import Scope
from ._tracing import trace_headers

T = TypeVar("T")

CONTEXT_HEADER = "synod-context-bin"
"""Remove this from a request. A service to which a view passed it on would join too, and its vote would be lost."""

REQUEST_HEADERS = (CONTEXT_HEADER, "traceparent", "tracestate")
"""The headers that `IncomingRequest` needs."""


@dataclass
class Verdict:
    """What a middleware must do to the response: `merge` its headers, or send the `problem` if there is an `error`."""

    headers: list[tuple[str, str]]
    error: SynodError | None

    @staticmethod
    def for_exception(exception: BaseException | None) -> "Verdict":
        """Return the verdict on an exception that the application has not handled.

        It has an `error` if the exception is or wraps one of Synod's, with a status other than the framework's 500.
        """
        error = unwrap(exception)
        return Verdict([], error if error and error.status != 500 else None)

    def problem(self) -> tuple[HTTPStatus, list[tuple[str, str]], bytes]:
        """Return the status, headers and body of the error as a problem detail (RFC 9457)."""
        status = HTTPStatus(self.error.status if self.error else 500)
        detail = str(self.error or "the view raised an exception")
        body = json.dumps({"title": status.phrase, "status": status, "detail": detail}).encode()
        content = [("content-type", "application/problem+json"), ("content-length", str(len(body)))]
        return status, content + self.headers, body

    def merge(self, headers: list[tuple[str, str]]) -> list[tuple[str, str]]:
        own = {name.lower() for name, _ in self.headers}
        return [(name, value) for name, value in headers if name.lower() not in own] + self.headers


class RouteList:
    """The routes that join, such as `POST /reservations/{item}`. A placeholder matches one segment of the path."""

    def __init__(self, routes: Iterable[str]) -> None:
        self._patterns = []
        for route in routes:
            if not re.fullmatch(r"[A-Z]+ /\S*", route):
                raise UsageError(f"`joins` takes a list of routes such as 'POST /reservations/{{item}}', not {route!r}")
            literals = re.split(r"\{\w+\}", route)
            self._patterns.append(re.compile("[^/]+".join(map(re.escape, literals))))

    def matches(self, method: str, path: str) -> bool:
        return any(pattern.fullmatch(f"{method} {path}") for pattern in self._patterns)


class IncomingRequest:
    """Any request to the application, as its middleware sees it.

    If the request `carries_transaction` and its route does not join, respond with the `rejection`. Otherwise call the
    application in `activate`. If the request then `is_pending`, hold the response until `finish` has returned.
    If it is not, pass an unhandled exception to `Verdict.for_exception`.

    `sees_marks` is false if the middleware relies on a list of routes. The list may be wrong, so the request cannot
    use a registered pool until its view has joined. `allows_async` is false if `finish` is not awaited in the event
    loop of an async view.
    """

    def __init__(self, method: str, headers: Mapping[str, str], *, sees_marks: bool, allows_async: bool) -> None:
        self.carries_transaction = CONTEXT_HEADER in headers
        self.is_pending = False
        self.has_voted = False
        self._method = method
        self._headers = headers
        self._sees_marks = sees_marks
        self._allows_async = allows_async
        self._scope: Scope | None = None
        self._error: Exception | None = None

    @property
    def is_blocking(self) -> bool:
        """Whether `finish` blocks, and so must be passed to `run_blocking` outside the event loop."""
        return self._scope is not None and not self._scope.is_async

    def rejection(self) -> Verdict:
        remedy = "mark the route's view with `@client.join`"
        if not self._sees_marks:
            remedy += " and list the route in the middleware's `joins`"
        error = UsageError(
            f"the request carries a transaction, but its route does not join; {remedy}, "
            "or call it outside the transaction"
        )
        error.status = 400
        return Verdict([], error)

    @contextlib.contextmanager
    def activate(self) -> Iterator[None]:
        """Let a view join during the block. If the block ends without `finish`, the call fails."""
        try:
            # A server may start a request in the context of an earlier one on the same connection.
            with outside(), setting(incoming, self):
                yield
        finally:
            if self.is_pending and self._scope:
                self._scope.channel.stream.close()

    async def finish(self, status: int, error: Exception | None = None) -> Verdict:
        """Vote, given the status of the application's response, and its exception if it has raised one."""
        self.is_pending = False
        self.has_voted = True
        if self._error is not None:
            error = self._error
        if self._scope is None:
            return Verdict([], error if isinstance(error, SynodError) else None)
        is_success = 200 <= status < 300
        if error is None and not is_success:
            error = SynodError(f"status {status}")
        if error is not None and status in (502, 503):
            error = RetryableError(describe(error)["message"])
        try:
            reply = await self._scope.end(error)
        except AgentLostError as lost:
            self._scope.settle(aborted=True)
            if self._scope.ran_step:
                after_step(lost)
            return Verdict([], lost)
        failure = from_reply(reply) if "error" in reply else None
        self._scope.settle(aborted=failure is not None)
        # A 500 is the framework's response to an exception, for which the agent may know the cause.
        agent_knows_more = status == 500 and (reply.get("error") == "retry" or "reason" in reply)
        would_repeat_step = self._scope.ran_step and status in REPEATED_BY_PROXIES
        is_replaced = is_success or agent_knows_more or would_repeat_step
        headers = list(reply.get("headers", {}).items())
        if is_replaced:
            return Verdict(headers, failure)
        if error is not None and self._scope.ran_step:
            after_step(error)
        return Verdict(headers, Verdict.for_exception(error).error if status == 500 else None)

    def _check_local_statement(self) -> None:
        """Reject a statement that would commit on its own, or read the rows as they were before the view."""
        if not self.carries_transaction or self.has_voted:
            return
        may_not_join = not self._sees_marks and not self.is_pending
        is_prepared = self.is_pending and self._error is None
        if may_not_join or is_prepared:
            self._error = UsageError(
                "a request that carries a transaction used a registered pool in code that does not join; enlist it in "
                "a view that is marked with `@client.join`, or use `with synod.outside():` for independent work"
            )
            raise self._error

    async def _join(self, agent: Agent, view: Callable[[], Awaitable[T]], arguments: Sequence[object]) -> T:
        if isinstance(agent.runtime, Asyncio) and not self._allows_async:
            raise UsageError("an async view can join only under an ASGI middleware")
        self.is_pending = True
        try:
            headers = {**self._headers, **trace_headers()}
            channel, opening = await agent.open("join", TIMEOUT, method=self._method, headers=headers)
            scope = self._scope = Scope(agent, channel, "callee", opening)
            scope.arguments = arguments
            if self._error is not None:
                scope.prevent_commit(self._error)
            # A middleware with a timeout may respond while the view is running. That must not count as success.
            self._error = SynodError("the view has not finished")
            async with scope.activate():
                response = await view()
        except Exception as error:
            self._error = error
            raise
        try:
            await scope.prepare()
            self._error = None
        except Exception as error:
            # The view may have handled a database error and be reporting it. `finish` replaces only a success.
            self._error = error
        return response


async def join(agent: Agent, view: Callable[[], Awaitable[T]], arguments: Sequence[object]) -> T:
    outer = ambient_scope()
    if outer and outer.kind == "callee":
        async with require(is_async=isinstance(agent.runtime, Asyncio)).nest():
            return await view()
    request = incoming.get()
    if outer or request is None or request.is_pending or request.has_voted:
        raise UsageError(
            "`join` marks one view per request, which must be under a SynodMiddleware; "
            "mark other functions with `transactional`"
        )
    return await request._join(agent, view, arguments)
