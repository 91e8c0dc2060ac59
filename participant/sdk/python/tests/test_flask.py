import httpx
import pytest
from flask import Flask, Response, after_this_request
from flask.views import MethodView
from support import DEBIT, wsgi_client
from werkzeug.exceptions import Conflict

import synod
from synod.flask import SynodMiddleware
from synod.integration import wait_for_hooks
from synod.psycopg import enlist


@pytest.fixture
def app():
    app = Flask(__name__)
    app.wsgi_app = SynodMiddleware(app)
    return app


@pytest.mark.parametrize("result", [("", 409), ({}, "409 CONFLICT", {}), (Response(status=409), {}), Conflict()])
def test_view_that_returns_an_error_aborts(app, client, pool, balances, result):
    @app.post("/")
    @client.transactional
    def debit():
        enlist(pool).execute(DEBIT)
        return result

    assert app.test_client().post("/").status_code == 409
    assert balances() == [100]


@pytest.mark.parametrize("result", [("balance", 409), httpx.Response(409)])
def test_result_that_only_resembles_an_error_response_commits(app, client, pool, balances, result):
    @client.transactional
    def debit():
        enlist(pool).execute(DEBIT)
        return result

    app.post("/")(lambda: str(debit()))
    assert app.test_client().post("/").status_code == 200
    assert balances() == [90]


def test_only_the_marked_method_joins(app, client, pool, balances):
    class Debit(MethodView):
        def put(self):
            enlist(pool).execute(DEBIT)
            return ""

        @client.join
        def post(self):
            return self.put()

    app.add_url_rule("/", view_func=Debit.as_view("debit"))
    http = wsgi_client(app)
    with client.transaction() as txn:
        for rejected in (http.put("/"), http.post("/missing")):
            assert "does not join" in rejected.text
            txn.discard(rejected)
        assert http.post("/").status_code == 200
    assert balances() == [90]


def test_mark_above_the_route_is_rejected(app, client):
    client.transactional(app.post("/")(lambda: ""))
    with pytest.raises(synod.UsageError, match="below the route's decorator"):
        app.test_client().post("/")


def test_close_callbacks_of_a_callee_follow_the_outcome(app, client):
    sent = []

    @app.post("/<id>")
    @client.join
    def order(id):
        @after_this_request
        def notify(response):
            response.call_on_close(lambda: sent.append(f"notify {id}"))
            return response

        response = Response()
        response.call_on_close(lambda: sent.append(f"email {id}"))
        return response

    with client.transaction() as txn:
        txn.discard(wsgi_client(app).post("/discarded"))
        wsgi_client(app).post("/committed")
        assert sent == []
    wait_for_hooks()
    assert sent == ["email committed", "notify committed"]
