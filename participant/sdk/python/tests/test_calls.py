"""Overlapping branches, keys, the modes of a route, refusals, and a callee's hooks."""

import asyncio
import contextlib
import queue
from typing import Annotated

import flask
import pytest
from fastapi import Depends, FastAPI, Response
from pydantic import BaseModel
from sqlalchemy import event
from sqlalchemy.orm import Session
from support import DEBIT, OPEN_ACCOUNT, Abort, Account, call_unavailable_service, serve, wsgi_client

import synod.fastapi
import synod.flask
import synod.sqlalchemy
from synod.integration import CONTEXT_HEADER, wait_for_hooks
from synod.psycopg import enlist


@pytest.fixture
def route(proxy):
    """Return a function that makes some work a Flask view that joins. Its result sends a request to that view."""
    callee = synod.Client(proxy.address)

    def add(work, path="/", **options):
        app = flask.Flask(__name__)
        app.wsgi_app = synod.flask.SynodMiddleware(app, allow_unrouted_joins=True)
        app.register_error_handler(Abort, lambda _: "sold out")
        app.post(path)(callee.join(**options)(lambda: work(**flask.request.json) or "done"))
        return lambda headers=None, **body: wsgi_client(app).post(path, json=body, headers=headers)

    yield add
    wait_for_hooks()
    callee.close()


@pytest.fixture
def open_account(pool, balances):
    def open_account(key=None, status=200):
        if key is not None:
            synod.Transaction.current().independent_by(key)
        enlist(pool).execute(OPEN_ACCOUNT)
        return "opened", status

    return open_account


@pytest.fixture
def api():
    app = FastAPI()
    app.add_middleware(synod.fastapi.SynodMiddleware)
    app.router.route_class = synod.fastapi.SynodRoute
    return app


@pytest.mark.parametrize("reaction", ["ignore", "discard", "raise", "respond"])
def test_overlap_cannot_be_hidden_or_retried(client, route, open_account, balances, reaction):
    attempts = []

    def mistake_it_for_a_refusal():
        with contextlib.suppress(synod.OverlapError):
            open_account()
        return "sold out", 409

    first, second = route(open_account, "/first"), route(mistake_it_for_a_refusal, "/second")

    @client.transactional(max_attempts=3)
    def work():
        attempts.append(first())
        with pytest.raises(synod.OverlapError) as caught:
            second()
        match reaction:
            case "discard":
                with pytest.raises(synod.OverlapError):
                    synod.Transaction.current().discard(caught.value)
            case "raise":
                raise Abort
            case "respond":
                return flask.Response(status=409)

    with pytest.raises(synod.OverlapError, match=r"(?s)(?=.*POST /first)(?=.*POST /second)") as caught:
        work()
    assert (caught.value.status, len(attempts), balances()) == (500, 1, [100])


def test_initiators_branch_after_a_call_fails_at_once(client, route, open_account, balances):
    with pytest.raises(synod.OverlapError), client.transaction():
        route(open_account)()
        with pytest.raises(synod.OverlapError):
            open_account()
    assert balances() == [100]


def test_overlap_does_not_wait_for_a_connection(client, pool, route, open_account):
    with pool.connection(), pool.connection(), pytest.raises(synod.OverlapError), client.transaction():
        open_account()
        route(open_account)()


def test_branches_share_a_database_only_with_different_keys(client, route, open_account, balances):
    call = route(open_account)
    with client.transaction() as txn:
        open_account(key="orders")
        call(key=1)
        call(key=2)
    for second_key in ("1", None):
        with pytest.raises(synod.OverlapError), client.transaction():
            call(key=1)
            call(key=second_key)
    assert (txn.visible, balances()) == (True, [100, 5, 5, 5])


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [(None, "a", "before `enlist`"), ("a", "b", "only one key"), ("a", None, "NoneType")],
)
def test_late_second_or_missing_key_fails_the_scope(client, open_account, first, second, message):
    with pytest.raises(synod.UsageError, match=message), client.transaction() as txn:
        open_account(key=first)
        with contextlib.suppress(synod.UsageError):
            txn.independent_by(second)


def test_dependency_declares_a_key_from_the_body(api, client, engine, balances):
    class Item(BaseModel):
        id: int

    def by_item(item: Item):
        synod.Transaction.current().independent_by(item.id)

    @api.post("/", dependencies=[Depends(by_item)])
    @client.join(mode="optional")
    def view(item: Item, db: Annotated[Session, Depends(lambda: synod.sqlalchemy.enlist(engine))]):
        db.add(Account(balance=item.id))

    with serve(api) as http:
        http.post("/", json={"id": 1})
        with client.transaction():
            http.post("/", json={"id": 2})
            http.post("/", json={"id": 3})
    assert balances() == [100, 1, 2, 3]


def test_read_only_route_is_checked_unless_it_accepts_stale_reads(client, pool, route, open_account, balances):
    def read():
        return str(enlist(pool).execute("SELECT balance FROM accounts").fetchone()[0])

    fresh, stale = route(read, mode="read_only"), route(read, mode="read_only", stale_reads=True)
    write = route(open_account, mode="read_only")
    with client.transaction() as txn:
        assert [fresh().text, fresh().text] == ["100", "100"]
        rejected = write()
        txn.discard(rejected)
        enlist(pool).execute(DEBIT)
        assert stale().text == "100"
    with pytest.raises(synod.OverlapError), client.transaction():
        enlist(pool).execute(DEBIT)
        fresh()
    assert (fresh().text, rejected.status_code, write().status_code, balances()) == ("90", 500, 500, [90])


def test_optional_route_serves_both_kinds_of_caller(client, route, open_account, balances):
    def fail_to_commit():
        open_account()
        call_unavailable_service()

    optional = route(open_account, mode="optional")
    responses = [
        optional(),
        optional(status=409),
        optional(headers={CONTEXT_HEADER: ""}),
        route(open_account)(),
        route(fail_to_commit, mode="optional")(),
    ]
    with pytest.raises(Abort), client.transaction():
        responses.append(optional())
        raise Abort
    assert [response.status_code for response in responses] == [200, 409, 400, 400, 500, 200]
    assert balances() == [100, 5]


@pytest.mark.parametrize("options", [{"mode": "readonly"}, {"stale_reads": True}])
def test_invalid_mode_is_rejected_at_startup(client, options):
    with pytest.raises(synod.UsageError, match="read_only"):
        client.join(**options)


@pytest.mark.parametrize("raises", [False, True])
def test_refusal_keeps_its_response_and_aborts(client, route, open_account, balances, raises):
    def refuse():
        open_account()
        if raises:
            raise Abort
        synod.Transaction.current().set_rollback_only()
        return "sold out"

    call = route(refuse, mode="optional")
    responses = [call()]
    with pytest.raises(synod.AbortedError), client.transaction():
        responses.append(call())
    assert [(response.status_code, response.text) for response in responses] == [(200, "sold out")] * 2
    assert balances() == [100]


def test_initiators_options_reach_the_agent_and_rollback_only_is_no_commit(proxy, open_account, balances, caplog):
    client = synod.Client(proxy.address)
    client.transactional(skip_visibility_wait=True)(open_account)()
    begin = proxy.requests["begin"]
    assert (begin["skip_visibility_wait"], begin["route"]) == (True, open_account.__qualname__)
    assert "readable" not in caplog.text
    with pytest.raises(synod.AbortedError, match="deadline"), client.transaction(deadline=301):
        raise Abort
    with pytest.raises(synod.AbortedError, match="rollback-only"), client.transaction() as txn:
        open_account()
        txn.set_rollback_only()
    assert balances() == [100, 5]


def test_callees_hook_runs_only_after_its_commit_even_if_a_reply_is_lost(client, proxy, route, engine, balances):
    seen = []

    def hook(_):
        with Session(engine) as db:
            seen.append(db.get(Account, 1).balance)

    @route
    def debit():
        db = synod.sqlalchemy.enlist(engine)
        db.get(Account, 1).balance -= 10
        event.listen(db, "after_commit", hook)

    def lose_once(reply):
        del proxy.on_reply["await_commit"], reply["seq"]

    with pytest.raises(Abort), client.transaction():
        debit()
        raise Abort
    with client.transaction() as txn:
        txn.discard(debit())
    wait_for_hooks()
    proxy.on_reply["await_commit"] = lose_once
    with client.transaction():
        debit()
    wait_for_hooks()
    assert seen == [90]


def test_read_only_callees_hook_does_not_wait_for_the_outcome(client, route):
    ran = queue.Queue()
    call = route(lambda: synod.Transaction.current().after_commit(lambda: ran.put(synod.in_scope())), mode="read_only")
    with client.transaction():
        call()
        assert ran.get(timeout=60) is False


@pytest.mark.parametrize("expires", [False, True])
def test_hook_that_fails_or_expires_is_logged_and_counted(client, proxy, route, caplog, expires):
    if expires:
        proxy.on_reply["end"] = lambda reply: reply.update(timeout_ms=0)
    with client.transaction():
        route(lambda: synod.Transaction.current().after_commit(lambda: 1 / 0))()
    wait_for_hooks()
    assert (proxy.ops.count("hook_failed"), proxy.requests["hook_failed"]["expired"]) == (1, expires)
    assert ("expired" in caplog.text, "ZeroDivisionError" in caplog.text) == (expires, not expires)


def test_call_beyond_the_limit_of_hooks_fails_before_it_prepares(client, proxy, route, open_account, monkeypatch):
    @route
    def call(key):
        synod.Transaction.current().after_commit(lambda: None)
        return open_account(key)

    monkeypatch.setattr("synod._hooks.MAX_WAITING_CALLS", 1)
    with pytest.raises(synod.RetryableError), client.transaction():
        statuses = [call(key=key).status_code for key in (1, 2)]
    [branch] = proxy.requests["end"]["branches"].values()
    assert (statuses, "receipt" in branch) == ([200, 503], False)
    wait_for_hooks()
    client.transactional(call)(key=3)


def test_async_view_keeps_a_refusal_and_shutdown_waits_for_its_hook(api, client):
    ran = []
    api.add_exception_handler(Abort, lambda *_: Response("sold out"))

    @api.post("/{item}")
    @synod.AsyncClient().join(mode="optional")
    async def view(item: str):
        async def hook():
            await asyncio.sleep(0.5)
            ran.append(item)

        synod.AsyncTransaction.current().after_commit(hook)
        if item == "nut":
            raise Abort

    with serve(api) as http:
        http.post("/screw")
        with client.transaction() as txn:
            refusal = http.post("/nut")
            txn.discard(refusal)
            http.post("/bolt")
    assert (refusal.status_code, refusal.text, ran) == (200, "sold out", ["screw", "bolt"])
