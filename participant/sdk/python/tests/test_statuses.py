"""The HTTP status of an error that a route does not handle. Django's is in `test_django.py`."""

import fastapi
import flask
import pytest
from starlette.applications import Starlette
from support import Abort, conflict, serve

import synod.asgi
import synod.fastapi
import synod.flask


@pytest.fixture
def cases(client):
    """Return failing functions by name, each with the status of its error."""
    retryable = client.transactional(conflict)
    step = client.step("unrepeatable")(print)
    step.on_cancel(print)

    def wrapped():
        try:
            retryable()
        except synod.RetryableError as error:
            raise Abort from ExceptionGroup("tasks", [error])

    @client.transactional
    def after_step():
        step(None)
        conflict()

    def partly_in_doubt():
        raise ExceptionGroup("tasks", [synod.RetryableError("a conflict"), synod.InDoubtError("in doubt", "gtid")])

    def unrelated():
        try:
            retryable()
        finally:
            raise Abort

    statuses = {retryable: 503, wrapped: 503, after_step: 500, partly_in_doubt: 500, unrelated: 500}
    return {function.__name__: (function, status) for function, status in statuses.items()}


def check_statuses(http, cases):
    expected = {name: status for name, (_, status) in cases.items()}
    assert {name: http.get(f"/{name}").status_code for name in cases} == expected


@pytest.mark.parametrize("is_mounted", [False, True])
def test_fastapi(cases, is_mounted):
    app = fastapi.FastAPI()
    app.add_middleware(synod.fastapi.SynodMiddleware)
    routes = fastapi.FastAPI() if is_mounted else app
    routes.router.route_class = synod.fastapi.SynodRoute
    for name, (function, _) in cases.items():
        routes.get(f"/{name}")(function)
    if is_mounted:
        app.mount("", routes)
    with serve(app) as http:
        check_statuses(http, cases)


def test_starlette(cases):
    app = Starlette()
    app.add_route("/{name}", lambda request: cases[request.path_params["name"]][0]())
    with serve(synod.asgi.SynodMiddleware(app)) as http:
        check_statuses(http, cases)


def test_flask(cases):
    app = flask.Flask(__name__)
    app.wsgi_app = synod.flask.SynodMiddleware(app)
    for name, (function, _) in cases.items():
        app.get(f"/{name}")(function)

    @app.after_request
    def allow_any_origin(response):
        response.access_control_allow_origin = "*"
        return response

    check_statuses(app.test_client(), cases)
    for path in ("/conflict", "/unrelated"):
        assert app.test_client().get(path).headers.getlist("access-control-allow-origin") == ["*"]
    app.config["PROPAGATE_EXCEPTIONS"] = True
    assert app.test_client().get("/conflict").status_code == 503


def test_applications_own_handler_takes_precedence():
    app = fastapi.FastAPI()
    app.add_middleware(synod.fastapi.SynodMiddleware)
    app.add_exception_handler(synod.SynodError, lambda *_: fastapi.Response("own", 500))
    app.get("/")(conflict)
    with serve(app) as http:
        assert http.get("/").text == "own"


def test_view_that_joins_reports_a_barriers_rejection(client):
    app = fastapi.FastAPI()
    app.add_middleware(synod.asgi.SynodMiddleware, joins=["POST /"])

    @app.post("/")
    @client.join
    def view():
        raise synod.BarrierError("too late", "cancelled")

    with serve(app) as http, pytest.raises(synod.AbortedError), client.transaction():
        assert http.post("/").status_code == 409
