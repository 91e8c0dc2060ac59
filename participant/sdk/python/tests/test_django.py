import contextlib
import json
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import django
import mode_cases
import pymysql
import pytest
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.db import IntegrityError, ProgrammingError, connection, connections, models, transaction
from django.http import HttpResponse
from django.test import TestCase, override_settings
from django.urls import include, path
from django.utils.decorators import method_decorator
from django.views import View
from support import (
    DEBIT,
    DJANGO_DRIVER,
    FAILING,
    IS_MYSQL,
    OPEN_ACCOUNT,
    RAW_TRANSACTIONS,
    Abort,
    call_unavailable_service,
    conflict,
    django_database,
    serve,
)

import synod.django
from synod.integration import wait_for_hooks

urlpatterns = []


@pytest.fixture(scope="module", autouse=True)
def wallets(synod_database_url):
    """Set Django up, and return the manager of a model for the table `accounts`."""
    if DJANGO_DRIVER == "pymysql":
        pymysql.install_as_MySQLdb()
    database = django_database(synod_database_url) | {"OPTIONS": {} if IS_MYSQL else {"pool": {"min_size": 3}}}
    settings.configure(
        DATABASES={"default": database, "audit": django_database(synod_database_url)},
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None},
        SECRET_KEY="none",
        MIDDLEWARE=["synod.django.SynodMiddleware"],
    )
    django.setup()
    synod.django.register()
    synod.django.declare_local("audit")

    class Wallet(models.Model):
        balance = models.IntegerField()

        class Meta:
            app_label = "tests"
            db_table = "accounts"

    yield Wallet.objects
    if not IS_MYSQL:
        connection.close_pool()


@pytest.fixture(autouse=True)
def reset():
    yield
    urlpatterns.clear()
    connection.close()


@pytest.fixture
def with_atomic_requests(monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


@pytest.mark.parametrize(
    "first_use",
    [
        "atomic",
        pytest.param("copy", marks=pytest.mark.postgres_only),
        "earlier cursor",
        "on_commit",
        "select_for_update",
    ],
)
def test_any_first_use_joins(client, wallets, balances, first_use):
    def work(earlier_cursor):
        match first_use:
            case "atomic":
                transaction.atomic(execute)(OPEN_ACCOUNT)
            case "copy":
                with connection.cursor().copy("COPY accounts (balance) FROM STDIN") as copy:
                    copy.write_row([5])
            case "earlier cursor":
                earlier_cursor.execute(OPEN_ACCOUNT)
            case "on_commit":
                transaction.on_commit(lambda: execute(OPEN_ACCOUNT))
            case "select_for_update":
                wallets.select_for_update().get(id=1)
                wallets.create(balance=5)

    for commits in (False, True):
        with connection.cursor() as cursor, contextlib.suppress(Abort), client.transaction():
            work(cursor)
            if not commits:
                raise Abort
    assert balances() == [100, 5]


def test_message_of_an_aborted_transaction_is_not_delivered(client):
    received = queue.Queue()
    client.consumer("django")(lambda message: received.put(message.body))
    with client.workers():
        with pytest.raises(Abort), client.transaction():
            synod.django.publish("django", "aborted", key="k")
            raise Abort
        with client.transaction():
            synod.django.publish("django", "first", key="k")
            synod.django.publish("django", "second", key="k")
        assert [received.get(timeout=60) for _ in range(2)] == [b"first", b"second"]


def test_cancel_finds_what_the_try_wrote(client, wallets, balances):
    found = queue.Queue()
    authorize = client.step("authorize")(lambda step, input: execute(OPEN_ACCOUNT))
    authorize.on_cancel(lambda step, input: found.put(wallets.count()))
    with client.workers():
        with pytest.raises(Abort), client.transaction():
            execute(DEBIT)
            authorize(None)
            raise Abort
        assert found.get(timeout=60) == 2
    assert balances() == [100, 5]


def test_outside_works_when_earlier_queries_have_taken_the_whole_pool(client, wallets, balances):
    all_connected = threading.Barrier(3)

    def request(_):
        with contextlib.closing(connection):
            wallets.count()
            all_connected.wait(60)
            with client.transaction():
                execute(OPEN_ACCOUNT)
                with synod.outside():
                    execute(DEBIT)

    with ThreadPoolExecutor(3) as executor:
        list(executor.map(request, range(3)))
    assert balances() == [70, 5, 5, 5]


@pytest.mark.postgres_only
def test_wait_for_an_exhausted_pool_ends_at_the_lock_timeout(proxy):
    proxy.set_lock_timeout(1)
    connection.pool.open()
    borrow = connection.pool.connection
    with borrow(), borrow(), borrow(), pytest.raises(synod.RetryableError, match=r"^the pool .* exhaust"):
        synod.Client(proxy.address).transactional(deadline=25)(execute)(DEBIT)


def test_outside_on_a_locked_row_does_not_commit(client, balances):
    with pytest.raises(synod.DeadlineExceededError), client.transaction(deadline=1):
        execute(DEBIT)
        with synod.outside():
            execute(DEBIT)
    assert balances() == [100]


def test_retry_saves_only_what_it_has_loaded(client, wallets, balances):
    def debit(load, failures):
        wallet = load()
        wallet.balance -= 10
        if failures:
            raise failures.pop()
        wallet.save()

    argument = wallets.get()
    outage = synod.RetryableError("an outage")
    with pytest.raises(synod.RetryableError):
        client.transactional(debit)(lambda: argument, [outage])
    with pytest.raises(synod.UsageError, match="cannot be retried"):
        client.transactional(max_attempts=3)(debit)(lambda: argument, [outage])
    client.transactional(max_attempts=3)(debit)(wallets.get, [outage])
    assert balances() == [90]


def test_created_object_looks_new_after_an_abort(client, wallets, balances):
    with pytest.raises(synod.RetryableError), client.transaction():
        wallet = wallets.create(balance=5)
        call_unavailable_service()
    assert (wallet.pk, wallet._state.adding) == (None, True)


def test_second_thread_is_rejected(client, balances):
    with pytest.raises(synod.UsageError, match="second thread"), client.transaction(), ThreadPoolExecutor() as executor:
        executor.submit(synod.share(execute), DEBIT)
    assert balances() == [100]


def test_method_of_a_class_based_view_joins_under_asgi(client, balances):
    class Debit(View):
        def put(self, request):
            execute(DEBIT)
            return HttpResponse()

        @method_decorator(client.join)
        def post(self, request):
            return self.put(request)

    urlpatterns.append(path("debit", Debit.as_view()))
    with serve(get_asgi_application()) as http, client.transaction() as txn:
        rejected = http.put("/debit")
        txn.discard(rejected)
        assert (rejected.status_code, http.post("/debit").status_code) == (400, 200)
    assert balances() == [90]


@pytest.mark.parametrize("is_prepared", [False, True])
def test_abort_undoes_bulk_create_and_delete_in_the_objects(client, wallets, balances, is_prepared):
    deleted = wallets.get()
    with pytest.raises((Abort, synod.RetryableError)), client.transaction():
        deleted.delete()
        [created] = wallets.bulk_create(wallets.model(balance=balance) for balance in [5])
        if not is_prepared:
            raise Abort
        call_unavailable_service()
    assert (deleted.pk, created.pk, created._state.adding, created._state.db) == (1, None, True, None)


@pytest.mark.parametrize("operation", ["bulk_create", "bulk_update"])
def test_retry_rejects_an_outside_object_in_a_bulk_operation(client, wallets, balances, operation):
    failures = [call_unavailable_service]

    @client.transactional(max_attempts=2)
    def debit(wallet):
        wallet.balance -= 10
        if operation == "bulk_create":
            wallets.bulk_create([wallet])
        else:
            wallets.bulk_update([wallet], ["balance"])
        if failures:
            failures.pop()()

    with pytest.raises(synod.UsageError, match="cannot be retried"):
        debit(wallets.model(balance=50) if operation == "bulk_create" else wallets.get())
    assert balances() == [100]


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_view_commits_unless_it_returns_an_error(client, balances, monkeypatch, atomic_requests):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic_requests)

    @client.transactional
    def debit(request, status):
        execute(DEBIT)
        return HttpResponse(status=status)

    urlpatterns.append(path("<int:status>", debit))
    with serve(get_asgi_application()) as http:
        assert [http.post(f"/{status}").status_code for status in (409, 303)] == [409, 303]
    assert balances() == [90]


def test_join_on_a_service_function_fails_at_startup(client):
    @client.join
    def reserve():
        pass

    urlpatterns.append(path("reserve", lambda request: reserve()))
    with pytest.raises(synod.UsageError, match="reserve` is marked with `join`"):
        get_asgi_application()
    with override_settings(SYNOD_ALLOW_UNROUTED_JOINS=True):
        get_asgi_application()


def test_view_may_join_on_only_one_of_its_routes(client, balances):
    def debit(request):
        execute(DEBIT)
        return HttpResponse()

    urlpatterns.extend([path("public", debit), path("internal/", include([path("debit", client.join(debit))]))])
    with serve(get_asgi_application()) as http, client.transaction() as txn:
        rejected = http.post("/public")
        txn.discard(rejected)
        assert (rejected.status_code, http.post("/internal/debit").status_code) == (400, 200)
    assert balances() == [90]


def test_action_of_a_rest_framework_viewset_joins(client, balances):
    # REST framework reads the settings on import.
    from rest_framework.response import Response
    from rest_framework.viewsets import ViewSet

    class Debits(ViewSet):
        def update(self, request):
            execute(DEBIT)
            return Response()

        @client.join
        def create(self, request):
            return self.update(request)

    urlpatterns.append(path("debits", Debits.as_view({"post": "create", "put": "update"})))
    with serve(get_asgi_application()) as http, client.transaction() as txn:
        rejected = http.put("/debits")
        txn.discard(rejected)
        assert (rejected.status_code, http.post("/debits").status_code) == (400, 200)
    assert balances() == [90]


@pytest.mark.parametrize("statements", RAW_TRANSACTIONS)
def test_raw_transaction_fails_the_scope(client, balances, statements):
    with pytest.raises(synod.UsageError, match="with SQL"), client.transaction(), connection.cursor() as cursor:
        for sql in statements:
            cursor.execute(sql)
    assert balances() == [100]


@pytest.mark.postgres_only
@pytest.mark.parametrize("debug", [False, True])
def test_earlier_cursor_enlists_for_copy_and_stream(client, balances, debug):
    with override_settings(DEBUG=debug), connection.cursor() as cursor:
        with pytest.raises(Abort), client.transaction():
            with cursor.copy("COPY accounts (balance) FROM STDIN") as copy:
                copy.write_row([5])
            raise Abort
        with pytest.raises(Abort), client.transaction():
            list(cursor.stream(f"{DEBIT} RETURNING id"))
            raise Abort
    assert balances() == [100]


@pytest.mark.parametrize("mistake", [lambda: transaction.set_rollback(True), lambda: connection.close()])
def test_broken_atomic_block_does_not_commit(client, balances, mistake):
    with pytest.raises(ProgrammingError), client.transaction():
        execute(DEBIT)
        mistake()
    assert balances() == [100]


def test_objects_and_hooks_follow_a_failed_prepare(proxy, wallets, balances):
    proxy.edit_end_script(lambda script: script.insert(0, FAILING))
    with pytest.raises(ProgrammingError), synod.Client(proxy.address).transaction():
        wallet = wallets.create(balance=5)
        transaction.on_commit(lambda: execute(DEBIT))
    assert (wallet.pk, balances()) == (None, [100])


@pytest.mark.parametrize("is_resolved", [False, True])
def test_commit_in_doubt_keeps_its_objects_and_runs_hooks_once_resolved(proxy, wallets, balances, is_resolved):
    proxy.on_reply["end"] = lambda reply: reply.update(error="in_doubt")
    if not is_resolved:
        proxy.on_reply["resolve"] = lambda reply: reply.update(error="failed", message="injected", status=500)
    result = contextlib.nullcontext() if is_resolved else pytest.raises(synod.InDoubtError)
    with result, synod.Client(proxy.address).transaction() as txn:
        wallet = wallets.create(balance=5)
        transaction.on_commit(lambda: execute(DEBIT))
    assert wallet.pk == 2
    assert (txn.outcome, balances()) == (("committed", [90, 5]) if is_resolved else ("in_doubt", [100, 5]))


def test_first_use_may_read_the_servers_version(client, balances):
    @client.transactional
    def work():
        connection.get_database_version()
        execute(DEBIT)

    # A new thread has not cached the version.
    with ThreadPoolExecutor() as executor:
        executor.submit(work).result()
    assert balances() == [90]


def test_savepoints_work_and_leave_an_ordinary_connection(client, wallets, balances):
    connection.ensure_connection()
    with client.transaction():
        execute(DEBIT)
        with pytest.raises(IntegrityError), transaction.atomic():
            execute(DEBIT)
            transaction.on_commit(lambda: execute(DEBIT))
            wallets.create(id=1, balance=0)
        with pytest.raises(RuntimeError, match="durable"), transaction.atomic(durable=True):
            pass
    with pytest.raises(Abort), client.transaction():
        transaction.on_commit(lambda: execute(DEBIT))
        raise Abort
    transaction.atomic(execute)(OPEN_ACCOUNT)
    with pytest.raises(Abort), transaction.atomic():
        execute(DEBIT)
        raise Abort
    execute(OPEN_ACCOUNT)
    assert balances() == [90, 5, 5]


@pytest.mark.parametrize("is_enlisted", [False, True])
def test_reconnecting_fails_the_scope(client, balances, is_enlisted):
    with pytest.raises(synod.UsageError, match="reconnect before"), client.transaction():
        if is_enlisted:
            execute(DEBIT)
        connection.close()
        connection.connect()
        execute(DEBIT)
    assert balances() == [100]


def test_manual_transaction_is_not_taken_over(client, balances):
    transaction.set_autocommit(False)
    with pytest.raises(synod.UsageError, match="set_autocommit"), client.transaction():
        execute(DEBIT)


def test_rollback_script_is_not_taken_for_a_local_transaction(client, wallets, balances):
    connection.ensure_connection()
    with pytest.raises(Abort), client.transaction():
        execute(DEBIT)
        raise Abort
    wallets.count()
    client.transactional(execute)(DEBIT)
    assert balances() == [90]


@pytest.mark.mysql_only
@pytest.mark.parametrize("fate", ["closed", "kept", "dropped", "followed"])
def test_error_after_a_procedures_first_result_fails_the_scope(client, wallets, balances, fate):
    execute("DROP PROCEDURE IF EXISTS half")
    execute(f"CREATE PROCEDURE half() BEGIN {DEBIT}; SELECT 1; INSERT INTO accounts (id) VALUES (1); END")
    with pytest.raises((synod.UsageError, IntegrityError), match="1062"), client.transaction():
        cursor = connection.cursor()
        cursor.callproc("half")
        match fate:
            case "closed":
                cursor.__exit__(None, None, None)
            case "dropped":
                del cursor
            case "followed":
                wallets.count()
    assert balances() == [100]


@pytest.mark.parametrize("joins", [False, True])
def test_scope_replaces_atomic_requests_only_for_the_marked_method(client, balances, with_atomic_requests, joins):
    class Debit(View):
        def dispatch(self, request, status):
            execute(OPEN_ACCOUNT)
            return super().dispatch(request, status)

        def put(self, request, status):
            raise Abort

        @(client.join if joins else client.transactional)
        def post(self, request, status):
            execute(DEBIT)
            return HttpResponse(status=status)

    urlpatterns.append(path("<int:status>", Debit.as_view()))
    with serve(get_asgi_application()) as http:
        assert http.put("/200").status_code == 500
        for status in (409, 200):
            with contextlib.suppress(synod.AbortedError), client.transaction() if joins else contextlib.nullcontext():
                assert http.post(f"/{status}").status_code == status
    assert balances() == [90, 5]


def test_unmarked_view_cannot_open_a_scope_in_atomic_requests(client, balances, with_atomic_requests, caplog):
    urlpatterns.append(path("", lambda request: client.transactional(execute)(DEBIT)))
    with serve(get_asgi_application()) as http:
        assert http.post("/").status_code == 500
    assert "put `@client.transactional` on the view" in caplog.text
    assert balances() == [100]


@pytest.mark.parametrize(("atomic_requests", "marked"), [(True, "create"), (False, "dispatch")])
@pytest.mark.parametrize("status", [400, 200])
def test_exception_that_rest_framework_handles_aborts(client, balances, monkeypatch, atomic_requests, marked, status):
    from rest_framework.exceptions import APIException
    from rest_framework.viewsets import ViewSet

    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic_requests)

    class Refusal(APIException):
        status_code = status

    for name in ("transactional", "join"):

        @method_decorator(getattr(client, name), name=marked)
        class Debits(ViewSet):
            def create(self, request):
                execute(DEBIT)
                raise Refusal

        urlpatterns.append(path(name, Debits.as_view({"post": "create"})))
    with serve(get_asgi_application()) as http:
        assert http.post("/transactional").status_code == status
        with pytest.raises(synod.AbortedError), client.transaction():
            response = http.post("/join")
        assert response.status_code == status
    assert balances() == [100]


@pytest.mark.parametrize("encoding", ["json", "data"])
def test_retry_in_atomic_requests_gets_the_body_again(client, wallets, balances, with_atomic_requests, encoding):
    from rest_framework.parsers import BaseParser, FormParser
    from rest_framework.response import Response
    from rest_framework.views import APIView

    failures = [call_unavailable_service]

    # Like JSONParser in REST framework 3.16, this consumes the request's stream.
    class StreamParser(BaseParser):
        media_type = "application/json"

        def parse(self, stream, *_):
            return json.load(stream)

    class Wallets(APIView):
        parser_classes = (StreamParser, FormParser)

        @client.transactional(max_attempts=2)
        def post(self, request):
            wallets.create(balance=request.data["balance"])
            if failures:
                failures.pop()()
            return Response()

    urlpatterns.append(path("", Wallets.as_view()))
    with serve(get_asgi_application()) as http:
        assert http.post("/", **{encoding: {"balance": 5}}).status_code == 200
    assert balances() == [100, 5]


def test_unhandled_error_gets_its_status(client):
    def view(request):
        try:
            client.transactional(conflict)()
        except synod.RetryableError as error:
            raise Abort from error

    urlpatterns.append(path("", view))
    with serve(get_asgi_application()) as http:
        assert http.post("/").status_code == 503


@pytest.mark.parametrize("alias", ["default", "audit"])
def test_scope_cannot_open_in_atomic_even_without_a_statement(client, wallets, alias):
    with (
        contextlib.closing(connections[alias]),
        transaction.atomic(alias),
        pytest.raises(synod.UsageError, match="inside `atomic`"),
        client.transaction(),
    ):
        raise Abort


def test_each_alias_is_registered_or_local(client, wallets, balances, monkeypatch):
    with pytest.raises(Abort), contextlib.closing(connections["audit"]), client.transaction():
        wallets.using("audit").create(balance=5)
        raise Abort
    assert balances() == [100, 5]
    monkeypatch.setitem(connections.settings, "forgotten", connection.settings_dict)
    for start in (get_asgi_application, client.transactional(conflict)):
        with pytest.raises(synod.UsageError, match=r"declare_local\('forgotten'\)"):
            start()


@pytest.mark.parametrize("has_statement", [False, True])
def test_atomic_and_on_commit_begin_no_branch_before_a_statement(proxy, balances, has_statement):
    ran = []
    with synod.Client(proxy.address).transaction() as txn, transaction.atomic():
        transaction.on_commit(lambda: ran.append("first"))
        with pytest.raises(Abort), transaction.atomic():
            transaction.on_commit(lambda: ran.append("undone"))
            txn.independent_by("accounts")
            if has_statement:
                execute(DEBIT)
            raise Abort
        transaction.on_commit(lambda: ran.append("second"))
        assert ran == []
    assert (ran, bool(proxy.requests["end"]["branches"]), balances()) == (["first", "second"], has_statement, [100])


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_view_runs_on_commit_or_refuses_with_set_rollback(client, wallets, balances, monkeypatch, atomic_requests):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", atomic_requests)
    seen = []

    @client.join(mode="optional")
    def debit(request, result):
        execute(DEBIT)
        transaction.on_commit(lambda: seen.append(wallets.get().balance))
        if result == "refused":
            transaction.set_rollback(True)
        if result == "broken":
            with contextlib.suppress(IntegrityError):
                wallets.create(id=1, balance=0)
        return HttpResponse(result)

    urlpatterns.append(path("<result>", debit))
    with serve(get_asgi_application()) as http:
        responses = [http.post(f"/{result}") for result in ("refused", "broken", "done")]
        for result in ("refused", "broken"):
            with pytest.raises(synod.AbortedError), client.transaction():
                responses.append(http.post(f"/{result}"))
        with client.transaction():
            responses.append(http.post("/done"))
            assert seen == [90]
        wait_for_hooks()
    assert [response.status_code for response in responses] == [200, 500, 200] * 2
    assert (responses[3].text, seen, balances()) == ("refused", [90, 80], [80])


def test_read_only_view_cannot_write(client, wallets, balances):
    read_only = client.join(mode="read_only")
    urlpatterns.append(path("read", read_only(lambda request: HttpResponse(wallets.get().balance))))
    urlpatterns.append(path("write", read_only(lambda request: HttpResponse(wallets.update(balance=0)))))
    with serve(get_asgi_application()) as http:
        assert http.get("/read").text == "100"
        with client.transaction() as txn:
            rejected = http.get("/write")
            txn.discard(rejected)
            assert (rejected.status_code, http.get("/read").text) == (500, "100")
            execute(DEBIT)
    assert balances() == [90]


def test_agent_ends_an_overdue_read_only_view_without_a_caller(client, monkeypatch):
    """Neither a statement nor a pause is long enough for the server's own timeouts."""
    monkeypatch.setattr("synod._lazy_channel.DEADLINE_MS", 2000)
    has_finished = threading.Event()

    @client.join(mode="read_only")
    def poll(request):
        for _ in range(300):
            execute("SELECT 1")
            time.sleep(0.2)
        has_finished.set()
        return HttpResponse()

    urlpatterns.append(path("poll", poll))
    with serve(get_asgi_application()) as http:
        assert (http.get("/poll").status_code, has_finished.is_set()) == (504, False)


def test_read_only_view_without_a_caller_keeps_its_deadline_after_a_call(client, monkeypatch):
    monkeypatch.setattr("synod._lazy_channel.DEADLINE_MS", 2000)

    @client.join(mode="read_only")
    def call_and_wait(request):
        http.get("/nothing")
        time.sleep(2)
        return HttpResponse()

    urlpatterns.append(path("nothing", client.join(mode="read_only")(lambda request: HttpResponse())))
    urlpatterns.append(path("late", call_and_wait))
    with serve(get_asgi_application()) as http:
        assert http.get("/late").status_code == 504


class DjangoStore:
    def __init__(self, wallets, balances):
        self._wallets = wallets
        self._balances = balances

    def open_account(self, balance):
        return self._wallets.create(balance=balance)

    def execute(self, sql):
        execute(sql)

    def ignore_failed_statement(self):
        with contextlib.suppress(IntegrityError):
            self._wallets.create(id=1, balance=0)

    def publish(self, topic, body):
        synod.django.publish(topic, body, key="one")

    def publish_many(self, messages):
        synod.django.publish_many(messages)

    def savepoint(self):
        return transaction.atomic()

    @contextlib.contextmanager
    def local_transaction(self):
        with transaction.atomic():
            yield self.publish

    def balances(self):
        if connection.in_atomic_block:
            return list(self._wallets.order_by("id").values_list("balance", flat=True))
        return self._balances()


class TestBothModes(mode_cases.Cases):
    @pytest.fixture
    def store(self, level, wallets, balances):
        with contextlib.ExitStack() as stack:
            if level.has_test_transaction:
                stack.callback(TestCase._rollback_atomics, TestCase._enter_atomics())
            yield DjangoStore(wallets, balances)

    # Django enlists implicitly.
    test_unenlisted_write_is_rejected = None


@pytest.mark.parametrize("first_query", ["before", "inside", "never"])
def test_rollback_of_atomic_drops_hooks_and_reports_calls(proxy, balances, first_query):
    ran = []
    with contextlib.closing(synod.Client(proxy.address)) as client, client.transaction() as txn:
        transaction.on_commit(lambda: ran.append("kept"))
        if first_query == "before":
            execute(DEBIT)
        with contextlib.suppress(Abort), transaction.atomic():
            txn.after_commit(lambda: ran.append("undone"))
            with txn.call("POST", "http://inventory/") as call:
                call.complete(409, {})
            if first_query == "inside":
                execute(DEBIT)
            raise Abort
        txn.discard(call.id)
    assert (ran, proxy.requests["end"]["undone"]) == (["kept"], {"calls": [call.id]})


def test_drivers_connection_is_guarded_unless_its_alias_is_local(client, balances):
    connection.ensure_connection()
    with pytest.raises(synod.UsageError, match="not registered and enlisted"), client.transaction():
        connection.connection.cursor().execute(DEBIT)
    with client.transaction(), connections["audit"].cursor() as cursor:
        cursor.execute(OPEN_ACCOUNT)
    connections["audit"].close()
    assert balances() == [100, 5]
