"""The middleware for Flask, Django and other WSGI applications."""

from collections.abc import Callable, Iterable
from typing import Any
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

from ._errors import UsageError
from ._incoming import CONTEXT_HEADER, HEADERS, IncomingRequest, Verdict, incoming
from ._io import run


class SynodMiddleware:
    """Adds the vote to the responses of views that are marked with `join`. Other requests pass through."""

    def __init__(self, app: WSGIApplication) -> None:
        self.app = app

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        keys = {name: "HTTP_" + name.upper().replace("-", "_") for name in HEADERS}
        headers = {name: environ[key] for name, key in keys.items() if key in environ}
        environ.pop(keys[CONTEXT_HEADER], None)
        request, verdict = IncomingRequest(environ["REQUEST_METHOD"], headers), Verdict([], None)
        request.allows_async = False

        def start(status: str, headers: list[tuple[str, str]], *exc_info: Any) -> Callable[[bytes], object]:
            nonlocal verdict
            if request.is_pending:
                verdict = run(request.finish(int(status[:3])))
            if verdict.error:
                return lambda _: None
            return start_response(status, verdict.merge(headers), *exc_info)

        token = incoming.set(request)
        try:
            body = self.app(environ, start)
            if request.is_pending:
                raise UsageError("a view that joins must start its response before it returns the body")
            if verdict.error is None:
                return body
            getattr(body, "close", lambda: None)()
        except Exception as error:
            request.error = request.error or error
            if not request.is_pending or (verdict := run(request.finish(500))).error is None:
                raise
        finally:
            incoming.reset(token)
            request.abandon()
        status, problem_headers, problem = verdict.problem()
        start_response(f"{status.value} {status.phrase}", problem_headers)
        return [problem]
