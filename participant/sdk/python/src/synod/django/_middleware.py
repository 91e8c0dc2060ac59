"""The middleware, and the scope that replaces the transaction of ATOMIC_REQUESTS."""

import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.core.signals import got_request_exception
from django.db import connections, transaction
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.urls import URLResolver, get_resolver

from .. import SynodError, UsageError
from ..integration import (
    CONTEXT_HEADER,
    REQUEST_HEADERS,
    IncomingRequest,
    Verdict,
    ViewMark,
    add_status_reader,
    check_views,
    mark_of,
    reserve_threads_for_calls,
    run_blocking,
)
from ._alias import check_aliases, registered_aliases

_View = Callable[..., Any]


class SynodMiddleware:
    """Rejects a request that carries a transaction unless its view joins, and adds the vote to the response.

    List `synod.django.SynodMiddleware` last in `MIDDLEWARE`. At startup it checks the marks against `ROOT_URLCONF`.
    Set `SYNOD_ALLOW_UNROUTED_JOINS = True` if the process imports views that join, but that only another URLconf has.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        if not registered_aliases:
            raise UsageError("no database would join a transaction; call `synod.django.register` in `AppConfig.ready`")
        check_aliases()
        allow_unrouted_joins = getattr(settings, "SYNOD_ALLOW_UNROUTED_JOINS", False)
        check_views(_views(get_resolver()), allow_unrouted_joins=allow_unrouted_joins)
        _replace_atomic_requests()
        reserve_threads_for_calls()
        got_request_exception.connect(_record_exception)
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        headers = {name: request.headers[name] for name in REQUEST_HEADERS if name in request.headers}
        request.META.pop("HTTP_" + CONTEXT_HEADER.upper().replace("-", "_"), None)
        # `headers` is a cached copy of META.
        del request.headers
        incoming = IncomingRequest(str(request.method), request.path, headers, sees_marks=True, allows_async=False)
        vars(request)["_synod_request"] = incoming
        with incoming.activate():
            response = self._get_response(request)
            if incoming.is_pending:
                error = SynodError("the view raised an exception") if _hides_exception(response) else None
                verdict = run_blocking(incoming.finish(response.status_code, error))
            else:
                verdict = Verdict.for_exception(vars(request).pop("_synod_exception", None))
        if verdict.error:
            return _problem_response(verdict)
        for name, value in verdict.headers:
            response[name] = value
        return response

    def process_view(self, request: HttpRequest, view: Any, *_: object) -> HttpResponse | None:
        incoming: IncomingRequest = vars(request)["_synod_request"]
        if request.resolver_match:
            incoming.route = f"{request.method} /{request.resolver_match.route}"
        mark = _mark_of_handler(view, request)
        if incoming.carries_transaction and not (mark and mark.joins):
            return _problem_response(incoming.rejection())
        if mark and mark.may_retry:
            _cache_body(request)
        return None


def _cache_body(request: HttpRequest) -> None:
    """Keep the body for a retry. REST framework parses it in each attempt, and can take a consumed one for empty."""
    # An upload may be too large for memory, and its parsed fields are cached anyway.
    if request.content_type != "multipart/form-data":
        _ = request.body


def _record_exception(request: HttpRequest | None = None, **_: object) -> None:
    """Keep an unhandled exception. `process_exception` would run before that of the application's own middleware."""
    if request is not None:
        vars(request)["_synod_exception"] = sys.exception()


@functools.cache
def _replace_atomic_requests() -> None:
    """Open a marked view's scope where ATOMIC_REQUESTS would begin its transaction, so that it covers the same code.

    `non_atomic_requests` alone would also take the transaction from a class's unmarked methods. Calling the view in
    `process_view` would bypass other middleware.
    """
    make_view_atomic = BaseHandler.make_view_atomic

    def make_view_atomic_or_scoped(handler: BaseHandler, view: _View) -> _View:
        atomic_view: _View = make_view_atomic(handler, view)
        exempt = getattr(view, "_non_atomic_requests", ())
        replaced = [
            alias
            for alias in registered_aliases
            if connections[alias].settings_dict["ATOMIC_REQUESTS"] and alias not in exempt
        ]
        if not replaced:
            return atomic_view

        def dispatch(request: HttpRequest, /, *args: Any, **kwargs: Any) -> Any:
            mark = _mark_of_handler(view, request)
            if mark is None:
                return atomic_view(request, *args, **kwargs)
            scoped_view = _with_scope(view, mark)
            for alias in (*exempt, *replaced):
                scoped_view = transaction.non_atomic_requests(alias)(scoped_view)
            # Local databases keep their own transactions.
            return make_view_atomic(handler, scoped_view)(request, *args, **kwargs)

        return dispatch

    BaseHandler.make_view_atomic = make_view_atomic_or_scoped  # type: ignore[method-assign, assignment]


def _with_scope(view: _View, mark: ViewMark) -> _View:
    def scoped_view(*args: Any, **kwargs: Any) -> Any:
        async def work() -> Any:
            return view(*args, **kwargs)

        return run_blocking(mark.run(work, args, kwargs))

    return scoped_view


def _mark_of_handler(view: object, request: HttpRequest) -> ViewMark | None:
    names = _handler_names(view)
    view_class = _view_class(view)
    handler = getattr(view_class, names.get(str(request.method).lower(), ""), None)
    if handler is None and request.method == "HEAD":
        handler = getattr(view_class, names.get("get", ""), None)
    return mark_of(view) or mark_of(handler)


def _views(resolver: URLResolver) -> Iterator[object]:
    """Yield the views of a URLconf, and the handler methods of its class-based views, including overridden ones."""
    for pattern in resolver.url_patterns:
        if isinstance(pattern, URLResolver):
            yield from _views(pattern)
            continue
        yield pattern.callback
        for base in _view_class(pattern.callback).__mro__:
            yield from map(vars(base).get, _handler_names(pattern.callback).values())


def _view_class(view: object) -> type:
    # A viewset of Django REST framework has `cls` instead of `view_class`.
    return getattr(view, "view_class", getattr(view, "cls", object))


def _handler_names(view: object) -> dict[str, str]:
    """Map each HTTP method, in lower case, to the method of the view's class that handles it."""
    same_names = {method: method for method in getattr(_view_class(view), "http_method_names", ())}
    return getattr(view, "actions", same_names)


def _status_of(mark: ViewMark, result: object) -> int | None:
    if not isinstance(result, HttpResponseBase):
        return None
    return 500 if _hides_exception(result) else result.status_code


def _hides_exception(response: HttpResponseBase) -> bool:
    """Return whether an exception handler of Django REST framework has responded without an error status."""
    return response.status_code < 400 and getattr(response, "exception", False) is True


add_status_reader(_status_of)


def _problem_response(verdict: Verdict) -> HttpResponse:
    status, headers, body = verdict.problem()
    return HttpResponse(body, status=status, headers=dict(headers))
