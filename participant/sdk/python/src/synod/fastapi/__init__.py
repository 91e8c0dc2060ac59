"""The integration for FastAPI: `app.add_middleware(SynodMiddleware)` and `APIRouter(route_class=SynodRoute)`."""

import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from typing import Any, cast

import anyio.from_thread
import anyio.to_thread
import fastapi.routing
from fastapi import Request, Response
from starlette.routing import BaseRoute, Match
from starlette.types import ASGIApp, Receive, Scope, Send

from .. import UsageError, asgi
from ..integration import (
    IncomingRequest,
    ViewMark,
    check_views,
    current_owner,
    lend_scope,
    mark_of,
    require_version,
    run_blocking,
)
from ._dependencies import respond, respond_as_callee

__all__ = ["SynodMiddleware", "SynodRoute"]

require_version("FastAPI", fastapi.__version__, minimum=(0, 141), below=(1, 0))

# The limit on a blocking route's concurrent scopes, each of which occupies a thread. It is FastAPI's default for views.
_MAX_BLOCKING_SCOPES = 40

_Handler = Callable[[Request], Coroutine[Any, Any, Response]]


class SynodRoute(fastapi.routing.APIRoute):
    """Extends the scope of a view that is marked with `transactional` or `join`. Other views are unaffected.

    The scope covers the dependencies, including their code after `yield`, the view and the serialization. It ends
    before the response is sent, so background tasks run outside it; with `join`, only after the commit. With `join`,
    a dependency that does not use the transaction also resumes only after the outcome, and gets an abort raised.
    A status of 400 or above aborts the transaction.
    `labels` gets the path parameters, because the view's arguments do not exist yet when the transaction begins.
    """

    def get_route_handler(self) -> _Handler:
        handler = super().get_route_handler()
        mark = mark_of(self.endpoint)
        if mark is None:
            return handler
        # On an optional route, initiators must not take the threads that their own calls need.
        call_limiter = anyio.CapacityLimiter(_MAX_BLOCKING_SCOPES)
        initiator_limiter = anyio.CapacityLimiter(_MAX_BLOCKING_SCOPES)

        async def handle_in_scope(request: Request) -> Response:
            incoming = current_owner()
            if not isinstance(incoming, IncomingRequest):
                raise UsageError(
                    "the application has no Synod middleware, so it could handle a call outside the caller's "
                    "transaction; add `app.add_middleware(SynodMiddleware)`"
                )
            incoming.route = f"{request.method} {self.path}"

            async def work() -> Response:
                if not mark.joins:
                    return await respond(handler, request, contextlib.AsyncExitStack())
                is_worker_thread = (lambda: False) if mark.is_async else _is_worker_thread
                return await respond_as_callee(handler, request, incoming, is_worker_thread)

            if mark.is_async:
                response = await mark.run(work, (), request.path_params)
            else:
                limiter = call_limiter if incoming.carries_transaction else initiator_limiter
                response = await anyio.to_thread.run_sync(_run_in_thread, mark, work, request, limiter=limiter)
            return cast(Response, response)

        return handle_in_scope


class SynodMiddleware(asgi.SynodMiddleware):
    """Like the ASGI middleware, but finds the routes that join by their marks, and checks the marks at startup.

    Set `allow_unrouted_joins` if the process imports views that join, but that are on no `SynodRoute` at startup.
    """

    def __init__(self, app: ASGIApp, *, allow_unrouted_joins: bool = False) -> None:
        super().__init__(app, joins=lambda scope: _route_joins(scope["app"].routes, scope))
        self._allow_unrouted_joins = allow_unrouted_joins
        self._has_checked_routes = False

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not self._has_checked_routes:
            try:
                if "app" not in scope:
                    raise UsageError("SynodMiddleware cannot see the routes; install it with `app.add_middleware`")
                check_views(_views(scope["app"].routes), allow_unrouted_joins=self._allow_unrouted_joins)
                _check_routes(scope["app"].routes)
            except UsageError as error:
                # Without this message, a server assumes that the application has no lifespan, and starts anyway.
                if scope["type"] == "lifespan":
                    await receive()
                    await send({"type": "lifespan.startup.failed", "message": str(error)})
                raise
            self._has_checked_routes = True
        await super().__call__(scope, receive, send)


def _run_in_thread(mark: ViewMark, work: Callable[[], Awaitable[Response]], request: Request) -> Any:
    """Hold a blocking scope in this thread, while the event loop passes the work to FastAPI's threads as usual."""

    async def wait_for_loop() -> Response:
        return anyio.from_thread.run(lend_scope(work, is_worker_thread=_is_worker_thread))

    return run_blocking(mark.run(wait_for_loop, (), request.path_params))


def _is_worker_thread() -> bool:
    try:
        anyio.from_thread.check_cancelled()
    except RuntimeError:
        return False
    return True


def _route_joins(routes: Sequence[BaseRoute], scope: Scope) -> bool:
    for route in fastapi.routing.iter_route_contexts(routes):
        match, child_scope = route.matches(scope)
        if match != Match.FULL:
            continue
        if mounted := getattr(route.original_route, "routes", None):
            return _route_joins(mounted, {**scope, **child_scope})
        mark = mark_of(getattr(route.original_route, "endpoint", None))
        return mark is not None and mark.joins
    return False


def _views(routes: Sequence[BaseRoute]) -> Iterator[object]:
    for context in fastapi.routing.iter_route_contexts(routes):
        yield getattr(context.original_route, "endpoint", None)
        yield from _views(getattr(context.original_route, "routes", ()))


def _check_routes(routes: Sequence[BaseRoute]) -> None:
    for context in fastapi.routing.iter_route_contexts(routes):
        route = context.original_route
        _check_routes(getattr(route, "routes", ()))
        is_marked = mark_of(getattr(route, "endpoint", None)) is not None
        if is_marked and isinstance(route, fastapi.routing.APIRoute) and not isinstance(route, SynodRoute):
            raise UsageError(
                f"the dependencies and the serialization of {context.path} would run outside its transaction; use "
                "`APIRouter(route_class=SynodRoute)`, or set `app.router.route_class` before adding the route"
            )
