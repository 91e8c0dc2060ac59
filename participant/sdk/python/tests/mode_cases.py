"""The cases that run both with a real agent and in test mode, so that the two cannot drift apart.

A subclass of `Cases` provides the fixture `store`, which adapts one database library. Its table has one account with a
balance of 100.
"""

import contextlib
import time
import uuid

import flask
import httpx
import pytest
from support import Abort, conflict, wait_until, wsgi_client

import synod.flask
import synod.httpx
from synod.testing import TestMode, caller, vote


class RealAgent:
    has_test_transaction = False

    def run_handlers(self, client, until):
        wait_until(until)

    def post(self, app, path):
        with caller() as call:
            response = app.test_client().post(path, headers=call.headers)
            call.complete(response.status_code, response.headers)
        return response.status_code


class NoAgent:
    def __init__(self, mode, *, has_test_transaction):
        self.mode = mode
        self.has_test_transaction = has_test_transaction

    def run_handlers(self, client, until):
        for message in self.mode.published():
            self.mode.consume(client, message)
        self.mode.finish_steps(client)
        assert until()

    def post(self, app, path):
        return app.test_client().post(path).status_code


def stub(status):
    """Return a client for a stub, which votes only if the request carries a transaction."""

    def respond(request):
        return httpx.Response(status, headers=vote(request.headers, method=request.method) if status < 300 else {})

    return httpx.Client(base_url="http://stub", transport=synod.httpx.Transport(httpx.MockTransport(respond)))


def unique(name):
    return f"{name}-{uuid.uuid4().hex}"


class Cases:
    @pytest.fixture(params=["agent", "test mode", "test's transaction"])
    def level(self, request):
        if request.param == "agent":
            request.getfixturevalue("synod_agent")
            yield RealAgent()
            return
        with TestMode() as mode:
            yield NoAgent(mode, has_test_transaction=request.param != "test mode")

    @pytest.fixture
    def client(self, level):
        with contextlib.closing(synod.Client()) as client:
            yield client

    def test_only_a_success_commits_and_runs_its_hooks(self, client, store):
        hooks = []
        with client.transaction() as committed:
            store.open_account(1)
            committed.after_commit(lambda: hooks.append("committed"))
        with pytest.raises(Abort), client.transaction() as aborted:
            store.open_account(2)
            aborted.after_commit(lambda: hooks.append("aborted"))
            raise Abort
        with pytest.raises(synod.AbortedError), client.transaction() as refused:
            store.open_account(3)
            refused.set_rollback_only()
        assert (committed.outcome, aborted.outcome, refused.outcome) == ("committed", "aborted", "aborted")
        assert (store.balances(), hooks) == ([100, 1], ["committed"])

    def test_savepoint_undoes_only_its_part(self, client, store):
        with client.transaction():
            store.open_account(1)
            with contextlib.suppress(Abort), store.savepoint():
                store.open_account(2)
                raise Abort
            with store.savepoint():
                store.open_account(3)
        assert store.balances() == [100, 1, 3]

    def test_ignored_error_prevents_the_commit(self, client, store):
        with pytest.raises(Exception, match=r"transaction"), client.transaction() as txn:
            store.open_account(1)
            store.ignore_failed_statement()
        assert (txn.outcome, store.balances()) == ("aborted", [100])

    def test_unenlisted_write_is_rejected(self, client, store):
        with pytest.raises(synod.UsageError, match="an earlier error was ignored"), client.transaction():
            store.open_account(1)
            with pytest.raises(synod.UsageError, match="without being enlisted"):
                store.write_unenlisted()
        assert store.balances() == [100]

    def test_outside_does_not_end_the_scope(self, client, store):
        topic = unique("audited")
        client.consumer(topic)(lambda message: store.execute("SELECT 1"))
        with client.workers():
            pass
        for balance in (1, 2):
            with contextlib.suppress(Abort), client.transaction():
                store.open_account(balance)
                with synod.outside():
                    with contextlib.suppress(Abort), store.local_transaction() as publish:
                        publish(topic, 0)
                        raise Abort
                    with store.local_transaction() as publish:
                        publish(topic, 0)
                if balance == 2:
                    raise Abort
        assert store.balances() == [100, 1]

    def test_commit_in_sql_commits_nothing(self, client, store):
        with pytest.raises(Exception, match=r"(?i)commit|transaction"), client.transaction():
            store.open_account(1)
            store.execute("COMMIT")
        assert store.balances() == [100]

    def test_scope_inside_a_local_transaction_is_rejected(self, client, store):
        with store.local_transaction(), pytest.raises(synod.UsageError, match="opened inside"), client.transaction():
            pass

    @pytest.mark.parametrize(
        ("status", "error", "expected"),
        [
            (201, None, [100, 1]),
            (302, synod.AbortedError, [100]),
            (409, synod.AbortedError, [100]),
            (503, synod.RetryableError, [100]),
        ],
    )
    def test_only_a_2xx_response_lets_the_caller_commit(self, client, store, status, error, expected):
        with pytest.raises(error) if error else contextlib.nullcontext() as raised, client.transaction():
            store.open_account(1)
            assert stub(status).post("/").status_code == status
        assert (raised and raised.type, store.balances()) == (error, expected)
        # A stub's error does not show whether it has run a step, so no proxy may repeat the request.
        assert raised is None or raised.value.status == (500 if status == 503 else 409)

    def test_discarded_call_does_not_prevent_the_commit(self, client, store):
        with client.transaction() as txn:
            store.open_account(1)
            txn.discard(stub(409).post("/"))
        assert store.balances() == [100, 1]

    def test_work_is_repeated_only_on_request(self, client, store):
        attempts = []

        def work():
            attempts.append(store.open_account(len(attempts)))
            if len(attempts) < 3:
                conflict()

        with pytest.raises(synod.RetryableError):
            client.transactional(work)()
        client.transactional(max_attempts=2)(work)()
        assert store.balances() == [100, 2]

    def test_deadline_prevents_the_commit(self, client, store):
        with pytest.raises(synod.DeadlineExceededError), client.transaction(deadline=0.3):
            store.open_account(1)
            time.sleep(0.4)
        assert store.balances() == [100]

    def test_route_commits_only_with_a_2xx_status(self, level, client, store):
        app = flask.Flask(__name__)
        app.wsgi_app = synod.flask.SynodMiddleware(app)

        @app.post("/<int:status>")
        @client.join
        def open_account(status):
            store.open_account(status)
            if status == 500:
                raise Abort
            return "", status

        statuses = [409, 201, 303, 500, 200]
        assert [level.post(app, f"/{status}") for status in statuses] == statuses
        assert store.balances() == [100, 201, 200]

    def test_refusal_with_the_status_200_prevents_the_callers_commit(self, client, store):
        app = flask.Flask(__name__)
        app.wsgi_app = synod.flask.SynodMiddleware(app)
        app.post("/")(client.join(lambda: synod.Transaction.current().set_rollback_only() or "sold out"))
        with pytest.raises(synod.AbortedError), client.transaction():
            assert wsgi_client(app).post("/").text == "sold out"

    def test_only_committed_messages_are_consumed(self, level, client, store):
        topic = unique("opened")
        client.consumer(topic)(lambda message: store.open_account(message.json()))
        with client.workers():
            with client.transaction():
                store.publish(topic, 1)
                with contextlib.suppress(Abort), store.savepoint():
                    with store.savepoint():
                        store.publish(topic, -1)
                    raise Abort
            with contextlib.suppress(Abort), client.transaction():
                store.publish(topic, -2)
                raise Abort
            with contextlib.suppress(Abort), store.local_transaction() as publish:
                publish(topic, -3)
                raise Abort
            with store.local_transaction() as publish:
                publish(topic, 2)
            level.run_handlers(client, until=lambda: 2 in store.balances())
        assert store.balances() == [100, 1, 2]

    def test_transactional_handler_is_an_initiator(self, level, client, store):
        topic, confirmed, outcomes = unique("expired"), [], []
        step = client.step(unique("refund"))(lambda _, amount: amount)
        step.on_confirm(lambda _, amount, output: confirmed.append(output))
        step.on_cancel(print)

        @client.consumer(topic, transactional=True)
        def expire(message):
            txn = synod.Transaction.current()
            txn.lock(topic)
            store.open_account(step(message.json()))
            stub(200).post("/")
            txn.after_commit(lambda: outcomes.append(txn.outcome))

        with client.workers():
            with store.local_transaction() as publish:
                publish(topic, 1)
            level.run_handlers(client, until=lambda: confirmed and outcomes)
        assert (store.balances(), confirmed, outcomes) == ([100, 1], [1], ["committed"])

    def test_only_committed_batches_are_consumed(self, level, client, store):
        topic = unique("opened")
        client.batch_consumer(topic)(lambda messages: [store.open_account(message.json()) for message in messages])

        def publish(*bodies):
            store.publish_many(synod.OutgoingMessage(topic, body, key="one") for body in bodies)

        with client.workers():
            with contextlib.suppress(Abort), client.transaction():
                publish(-1, -2)
                raise Abort
            with client.transaction():
                with contextlib.suppress(Abort), store.savepoint():
                    publish(-3, -4)
                    raise Abort
                with pytest.raises(TypeError, match="cannot encode"):
                    publish(-5, object())
                publish(1, 2)
            level.run_handlers(client, until=lambda: 2 in store.balances())
        assert store.balances() == [100, 1, 2]

    def test_steps_are_confirmed_or_cancelled_in_reverse(self, level, client, store):
        finished = []
        step = client.step(unique("pay"))(lambda _, amount: amount * 10)
        step.on_confirm(lambda _, amount, output: finished.append(("confirm", amount, output)))
        step.on_cancel(lambda _, amount: finished.append(("cancel", amount)))
        with client.workers():
            with client.transaction():
                store.open_account(step(1))
            level.run_handlers(client, until=lambda: finished)
            with contextlib.suppress(Abort), client.transaction():
                store.open_account(step(2) + step(3))
                raise Abort
            level.run_handlers(client, until=lambda: len(finished) == 3)
        assert (finished, store.balances()) == ([("confirm", 1, 10), ("cancel", 3), ("cancel", 2)], [100, 10])

    def test_barrier_runs_each_phase_once_and_in_order(self, client, store):
        def send(step_id, phase, amount=1):
            def handle():
                store.open_account(len(phase))
                return "reserved"

            try:
                return client.barrier(step_id, phase, amount, handle)
            except synod.BarrierError as error:
                return error.reason

        with client.transaction() as txn:
            one, other = (f"{txn.gtid}/1/1/{number}" for number in (1, 2))
        phases = ["confirm", "try", "try", "confirm", "confirm", "try", "cancel"]
        results = ["not_tried", "reserved", "reserved", None, None, "reserved", "confirmed"]
        assert [send(one, phase) for phase in phases] == results
        assert send(one, "try", amount=2) == "mismatch"
        assert [send(other, phase) for phase in ("cancel", "try", "confirm")] == [None, "cancelled", "cancelled"]
        assert store.balances() == [100, len("try"), len("confirm")]

    def test_fencing_tokens_increase(self, client, store):
        name = unique("lock")
        lock = client.transactional(lambda: synod.Transaction.current().lock(name))
        assert lock() < lock()
