"""The integration for Flask: `app.wsgi_app = SynodMiddleware(app)`."""

from collections.abc import Iterable, Iterator
from importlib.metadata import version
from typing import Any
from wsgiref.types import StartResponse, WSGIEnvironment

import flask
from werkzeug.exceptions import HTTPException
from werkzeug.wrappers import Response

from . import UsageError, wsgi
from .integration import (
    IncomingRequest,
    ViewMark,
    add_status_reader,
    check_views,
    current_owner,
    mark_of,
    require_version,
)

__all__ = ["SynodMiddleware"]

require_version("Flask", version("flask"), minimum=(3, 1))


class SynodMiddleware(wsgi.SynodMiddleware):
    """Like the WSGI middleware, but finds the routes that join by their marks.

    Flask has no startup event, so a misplaced mark fails every request instead. Set `allow_unrouted_joins` if the
    process imports views that join, but that this application does not serve.
    """

    def __init__(self, app: flask.Flask, *, allow_unrouted_joins: bool = False) -> None:
        if not isinstance(app, flask.Flask):
            raise UsageError(f"{app!r} is not a Flask application; write `app.wsgi_app = SynodMiddleware(app)`")
        super().__init__(app.wsgi_app, joins=self._view_joins)
        self._flask_app = app
        self._allow_unrouted_joins = allow_unrouted_joins
        self._has_checked_views = False
        flask.request_started.connect(_record_route, app)
        flask.request_finished.connect(_defer_close_callbacks, app)
        flask.got_request_exception.connect(_record_exception, app)

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if not self._has_checked_views:
            check_views(_views(self._flask_app), allow_unrouted_joins=self._allow_unrouted_joins)
            self._has_checked_views = True
        return super().__call__(environ, start_response)

    def _view_joins(self, environ: WSGIEnvironment) -> bool:
        request = self._flask_app.request_class(environ, populate_request=False, shallow=True)
        try:
            adapter: Any = self._flask_app.create_url_adapter(request)
            endpoint, _ = adapter.match()
        except HTTPException:
            return False
        mark = _mark_of_handler(self._flask_app.view_functions.get(endpoint), request.method)
        return mark is not None and mark.joins


def _record_route(app: flask.Flask, **_: object) -> None:
    incoming = current_owner()
    if isinstance(incoming, IncomingRequest) and flask.request.url_rule:
        incoming.route = f"{flask.request.method} {flask.request.url_rule.rule}"


def _defer_close_callbacks(app: flask.Flask, response: Response, **_: object) -> None:
    """Cover the callbacks that `after_this_request` and `after_request` have added since the view."""
    incoming = current_owner()
    if isinstance(incoming, IncomingRequest):
        wsgi.defer_close_callbacks(incoming, response)


def _record_exception(app: flask.Flask, exception: Exception, **_: object) -> None:
    flask.request.environ[wsgi.EXCEPTION_KEY] = exception


def _views(app: flask.Flask) -> Iterator[object]:
    for view in app.view_functions.values():
        yield view
        methods = [method.lower() for method in getattr(view, "methods", None) or ()]
        for base in getattr(view, "view_class", object).__mro__:
            yield from (vars(base).get(name) for name in ("dispatch_request", *methods))


def _mark_of_handler(view: object, method: str) -> ViewMark | None:
    view_class = getattr(view, "view_class", None)
    return (
        mark_of(view)
        or mark_of(getattr(view_class, "dispatch_request", None))
        or mark_of(getattr(view_class, method.lower(), None))
    )


def _status_of(mark: ViewMark, result: object) -> int | None:
    # A tuple is a response only if the view itself returns it.
    if isinstance(result, tuple) and len(result) > 1 and _is_current_view(mark):
        body, status_or_headers, *_ = result
        if isinstance(status_or_headers, int | str):
            return Response(status=status_or_headers).status_code
        result = body
    if isinstance(result, HTTPException):
        return result.code
    return result.status_code if isinstance(result, Response) else None


def _is_current_view(mark: ViewMark) -> bool:
    if not flask.has_request_context() or flask.request.endpoint is None:
        return False
    view = flask.current_app.view_functions.get(flask.request.endpoint)
    return _mark_of_handler(view, flask.request.method) is mark


add_status_reader(_status_of)
