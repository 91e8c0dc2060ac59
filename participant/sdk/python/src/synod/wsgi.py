"""The middleware for WSGI applications. Django and Flask have their own."""

import logging
from collections.abc import Callable, Iterable
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from . import UsageError
from .integration import (
    CONTEXT_HEADER,
    REQUEST_HEADERS,
    IncomingRequest,
    RouteList,
    Verdict,
    reserve_threads_for_calls,
    run_blocking,
)

__all__ = ["EXCEPTION_KEY", "SynodMiddleware", "defer_close_callbacks"]

logger = logging.getLogger("synod")


EXCEPTION_KEY = "synod.exception"
"""If a framework turns an unhandled exception into a 500, store the exception in the environment under this key."""


class SynodMiddleware:
    """Rejects a request that carries a transaction unless its route joins, and adds the vote to the response.

    `joins` lists the routes whose views are marked with `join`, as in `["POST /reservations/{item}"]`. It can also be a
    function that finds the view for a WSGI environment, and returns whether it has that mark.
    """

    def __init__(self, app: WSGIApplication, *, joins: Iterable[str] | Callable[[WSGIEnvironment], bool] = ()) -> None:
        self.app = app
        self._joins = joins if callable(joins) else RouteList(joins)
        reserve_threads_for_calls()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        keys = {name: "HTTP_" + name.upper().replace("-", "_") for name in REQUEST_HEADERS}
        headers = {name: environ[key] for name, key in keys.items() if key in environ}
        environ.pop(keys[CONTEXT_HEADER], None)
        path = environ.get("PATH_INFO") or "/"
        # A WSGI server runs an async view in an event loop that has ended by the time of the vote.
        request = IncomingRequest(
            environ["REQUEST_METHOD"], path, headers, sees_marks=callable(self._joins), allows_async=False
        )
        if isinstance(self._joins, RouteList):
            request.route = self._joins.find(environ["REQUEST_METHOD"], path)
        request.on_response = defer_close_callbacks
        if request.carries_transaction and not self._route_joins(environ):
            return _send_problem(start_response, request.rejection())
        with request.activate():
            return self._handle(request, environ, start_response)

    def _route_joins(self, environ: WSGIEnvironment) -> bool:
        if isinstance(self._joins, RouteList):
            return self._joins.matches(environ["REQUEST_METHOD"], environ.get("PATH_INFO") or "/")
        return self._joins(environ)

    def _handle(
        self, request: IncomingRequest, environ: WSGIEnvironment, start_response: StartResponse
    ) -> Iterable[bytes]:
        verdict = Verdict([], None)
        has_started = False

        def start_with_vote(status: str, headers: list[tuple[str, str]], *exc_info: Any) -> Callable[[bytes], object]:
            nonlocal verdict, has_started
            if request.is_pending:
                verdict = run_blocking(request.finish(int(status[:3])))
            elif status.startswith("500") and EXCEPTION_KEY in environ:
                verdict = Verdict.for_exception(environ.pop(EXCEPTION_KEY))
                # Without these, a browser would hide the status from a page of another origin.
                verdict.headers += [header for header in headers if header[0].lower().startswith("access-control-")]
            if verdict.error:
                return lambda _: None
            has_started = True
            return start_response(status, verdict.merge(headers), *exc_info)

        try:
            body = self.app(environ, start_with_vote)
            if request.is_pending:
                raise UsageError("a view that joins must start its response before it returns the body")
            if verdict.error is None:
                return body
            if hasattr(body, "close"):
                body.close()
        except Exception as error:
            if has_started and not request.is_pending:
                raise
            verdict = run_blocking(request.finish(500, error)) if request.is_pending else Verdict.for_exception(error)
            if verdict.error is None:
                raise
            logger.warning("responding with status %d", verdict.error.status, exc_info=True)
        return _send_problem(start_response, verdict)


def defer_close_callbacks[T](request: IncomingRequest, result: T) -> T:
    """Make the functions that a view has passed to Werkzeug's `call_on_close` depend on the commit."""
    response = result[0] if isinstance(result, tuple) and result else result
    # Werkzeug has no public way to list them.
    callbacks = getattr(response, "__dict__", {}).get("_on_close", [])
    for index, callback in enumerate(callbacks):
        if request.is_pending and not isinstance(callback, _DeferredCallback):
            callbacks[index] = _DeferredCallback(request, callback)
    return result


class _DeferredCallback:
    def __init__(self, request: IncomingRequest, callback: Callable[[], object]) -> None:
        async def work() -> None:
            callback()

        self._replacement = request.after_response(work)

    def __call__(self) -> None:
        run_blocking(self._run())

    async def _run(self) -> None:
        await self._replacement()


def _send_problem(start_response: StartResponse, verdict: Verdict) -> list[bytes]:
    status, headers, body = verdict.problem()
    start_response(f"{status.value} {status.phrase}", headers)
    return [body]
