"""The adapter for blocking code, under gunicorn: Flask with psycopg, SQLAlchemy or Flask-SQLAlchemy, or Django."""

import contextlib
import contextvars
import ctypes
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import requests
from common import (
    JOINING_ROUTES,
    LISTEN,
    MULTI_STATEMENTS,
    PEER,
    POOL_SIZE,
    URLS,
    Entry,
    Undo,
    copies,
    failure,
    insert,
    options,
    probe,
    reset,
    sqlalchemy_url,
)
from stack import DRIVER, HTTP_CLIENT, LIBRARY, USES_REST_FRAMEWORK

import synod
import synod.httpx
import synod.requests

client = synod.Client()
# What one request leaves for a later one.
kept = {}
# What a message's handler needs around its work.
handler_context = contextlib.nullcontext
# Held during an initiator's work.
work_limit = contextlib.nullcontext()

if LIBRARY != "django":
    from flask import Flask, request

    app = Flask(__name__)

if LIBRARY == "psycopg":
    from psycopg_pool import ConnectionPool

    import synod.psycopg

    pools = {name: ConnectionPool(url, min_size=POOL_SIZE, open=False) for name, url in URLS.items()}
    for name, pool in pools.items():
        synod.psycopg.register(pool, database=name)

    def enlist(name):
        pools[name].open()
        return synod.psycopg.enlist(pools[name])

    def execute(handle, sql):
        handle.execute(sql)

    def borrow(name):
        pools[name].open()
        return pools[name].connection()

    def begin_local(handle):
        return handle.transaction()

    @contextlib.contextmanager
    def own_transaction():
        with borrow("a") as conn, conn.transaction():
            yield conn

    def execute_unregistered(sql):
        with ConnectionPool(URLS["a"], min_size=1, open=False) as pool, pool.connection() as conn:
            conn.execute(sql)

    def save(handle, id):
        handle.execute("INSERT INTO ledger VALUES (%s)", [id])

    def on_commit(name, hook):
        synod.Transaction.current().after_commit(hook)

    publish, publish_many = synod.psycopg.publish, synod.psycopg.publish_many

elif LIBRARY == "django":
    from urllib.parse import urlsplit

    import django
    from django.conf import settings
    from django.db import connections, models, transaction

    import synod.django

    if DRIVER == "psycopg":
        backend = {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"pool": {"min_size": POOL_SIZE}}}
    else:
        # Django has no pool for MySQL. Each thread keeps a connection, and this limit stands in for the pool's.
        work_limit = threading.Semaphore(POOL_SIZE)
        backend = {"ENGINE": "django.db.backends.mysql", "CONN_MAX_AGE": None}
    if DRIVER == "mysqlclient":
        backend["OPTIONS"] = {"multi_statements": MULTI_STATEMENTS}
    elif DRIVER == "pymysql":
        import pymysql

        pymysql.install_as_MySQLdb()

    def setting(name):
        url = urlsplit(URLS[name])
        login = {"USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
        return {"NAME": name, "ATOMIC_REQUESTS": True, **backend, **login}

    aliases = {"a": "default", "b": "b"}
    databases = {alias: setting(name) for name, alias in aliases.items()}
    settings.configure(
        DATABASES=databases,
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        REST_FRAMEWORK={"DEFAULT_AUTHENTICATION_CLASSES": [], "UNAUTHENTICATED_USER": None},
        SECRET_KEY="none",
        MIDDLEWARE=["synod.django.SynodMiddleware"],
    )
    django.setup()
    for name, alias in aliases.items():
        synod.django.register(alias, database=name)

    class Row(models.Model):
        id = models.CharField(primary_key=True)

        class Meta:
            app_label, db_table = "adapter", "ledger"

    class Handle:
        def __init__(self, using):
            self.using, self.cursor = using, connections[using].cursor()
            self.commit, self.rollback = connections[using].commit, connections[using].rollback

    def enlist(name):
        return Handle(aliases[name])

    def execute(handle, sql):
        handle.cursor.execute(sql)

    def borrow(name):
        return contextlib.nullcontext(Handle(aliases[name]))

    def begin_local(handle):
        return transaction.atomic(handle.using)

    @contextlib.contextmanager
    def own_transaction():
        with transaction.atomic():
            yield Handle("default")

    def execute_unregistered(sql):
        # Django rejects an alias that is not registered at startup, so this uses its driver.
        connection = connections["default"]
        parameters = connection.get_connection_params()
        with contextlib.closing(connection.Database.connect(**parameters)) as conn:
            conn.cursor().execute(sql)
            conn.commit()

    def save(handle, id):
        Row.objects.using(handle.using).create(id=id)

    def publish(handle, *args, **kwargs):
        synod.django.publish(*args, using=handle.using, **kwargs)

    def publish_many(handle, messages):
        synod.django.publish_many(messages, using=handle.using)

    def on_commit(name, hook):
        transaction.on_commit(hook, aliases[name])

else:
    from sqlalchemy import NullPool, create_engine, event, text

    import synod.sqlalchemy

    pool_options = {"pool_size": POOL_SIZE, "max_overflow": 0}
    if LIBRARY == "flask-sqlalchemy":
        from flask_sqlalchemy import SQLAlchemy

        import synod.flask_sqlalchemy

        app.config.update(SQLALCHEMY_DATABASE_URI=sqlalchemy_url("a"), SQLALCHEMY_BINDS={"b": sqlalchemy_url("b")})
        db = SQLAlchemy(app, engine_options=pool_options)
        with app.app_context():
            engines = {"a": db.engine, "b": db.engines["b"]}
        synod.flask_sqlalchemy.register(db, app, database="a")

        @contextlib.contextmanager
        def handler_context():
            with app.app_context():
                yield
                db.session.commit()

    else:
        engines = {name: create_engine(sqlalchemy_url(name), **pool_options) for name in URLS}
        synod.sqlalchemy.register(engines["a"], database="a")
    synod.sqlalchemy.register(engines["b"], database="b")

    def enlist(name):
        if LIBRARY == "flask-sqlalchemy" and name == "a":
            return db.session()
        return synod.sqlalchemy.enlist(engines[name])

    def execute(handle, sql):
        handle.execute(text(sql))

    def borrow(name):
        return engines[name].begin()

    def begin_local(handle):
        return handle.begin()

    def own_transaction():
        return borrow("a")

    def execute_unregistered(sql):
        with create_engine(sqlalchemy_url("a"), poolclass=NullPool).begin() as conn:
            execute(conn, sql)

    def save(handle, id):
        handle.add(Entry(id=id))

    def on_commit(name, hook):
        event.listen(enlist(name), "after_commit", lambda _: hook())

    publish, publish_many = synod.sqlalchemy.publish, synod.sqlalchemy.publish_many

if HTTP_CLIENT == "httpx":
    http = httpx.Client(transport=synod.httpx.Transport(), timeout=30, follow_redirects=True)
else:
    http = requests.Session()
    http.mount("http://", synod.requests.Adapter())


def note(event, body=""):
    requests.post(f"{PEER}/note/{event}", data=body).raise_for_status()


@client.step("payment", database="a", timeout=22)
def payment(step, input):
    if input.startswith("write:"):
        execute_on_pool(insert(input))
    elif input.startswith("barrier:"):
        ops = [{"sql": insert(input), "database": "a"}]
        client.barrier(step.id, "try", input, lambda: work_in_request(ops), database="a")
    note("try", input)


payment.on_confirm(lambda step, input, output: note("confirm", input))
payment.on_cancel(lambda step, input: note("cancel", input))


@client.consumer("hanging", database="a", timeout=1, concurrency=1)
@client.consumer("transactions", database="a", timeout=21, transactional=True)
@client.consumer("events", database="a", timeout=21)
def consume(message):
    with handler_context():
        work(message.json(), attempt=message.attempt)


@client.batch_consumer("batches", database="a", timeout=21)
def consume_batch(messages):
    with handler_context():
        enlist("a")
        for message in messages:
            work(message.json(), attempt=message.attempt)


def work(ops, attempt=0):
    for op in ops:
        try:
            perform(op, attempt)
        except Exception:
            if not op.get("ignore"):
                raise
    return next((op["status"] for op in ops if "status" in op), 200)


def work_in_request(ops):
    status = work(ops)
    # Flask-SQLAlchemy discards what a view has not committed. A local transaction that is left open must stay so.
    if LIBRARY == "flask-sqlalchemy" and db.session.registry.has() and not db.session().in_nested_transaction():
        db.session.commit()
    return status


def perform(op, attempt):
    match op:
        case {"sql": sql, "on": "pool"}:
            execute_on_pool(sql, op["database"])
        case {"sql": sql, "on": "outside"}:
            with synod.outside():
                execute_on_pool(sql, op["database"])
        case {"sql": sql, "on": "unregistered"}:
            execute_unregistered(sql)
        case {"sql": sql, "on": "detached"}:
            with ThreadPoolExecutor() as executor:
                executor.submit(execute_on_pool, sql).result()
        case {"publish": _, "on": "pool"}:
            with borrow(op["database"]) as conn:
                publish_on(conn, op)
        case {"independent": key}:
            synod.Transaction.current().independent_by(key)
        case {"rollback_only": _}:
            synod.Transaction.current().set_rollback_only()
        case {"hook": name}:
            on_commit(op["database"], lambda: run_hook(name))
        case {"database": name}:
            perform_enlisted(enlist(name), op)
        case {"keep": name}:
            kept.update(handle=enlist(name), context=contextvars.copy_context())
        case {"local": sql, "end": end}:
            run_local_transaction(enlist("a"), sql, end)
        case {"savepoint": ops, "end": end}:
            with contextlib.suppress(Undo), begin_local(enlist("a")):
                work(ops, attempt)
                if end == "rollback":
                    raise Undo
        case {"spawn": ops}:
            spawn(ops)
        case {"foreign": ops}:
            with ThreadPoolExecutor() as executor:
                executor.submit(contextvars.copy_context().run, client.transactional(work), ops).result()
        case {"call": url, "ops": ops}:
            call(url, ops, op.get("discard"))
        case {"step": input}:
            payment(input)
        case {"lock": name}:
            synod.Transaction.current().lock(name)
        case {"note": event}:
            note(event)
        case {"hang": event}:
            note(event, LISTEN)
            threading.Event().wait()
        case {"probe": _}:
            probe()
        case {"nest": ops}:
            client.transactional(work)(ops)
        case {"sleep": ms}:
            time.sleep(ms / 1000)
        case {"fail": when} if when == "permanent" or attempt == 1:
            raise RuntimeError("the work failed")


def publish_on(handle, op):
    if "count" in op:
        publish_many(handle, copies(op))
    else:
        publish(handle, op.get("topic", "events"), op["publish"], key=op["key"])


def perform_enlisted(handle, op):
    match op:
        case {"sql": sql}:
            execute(handle, sql)
        case {"orm": id}:
            save(handle, id)
        case {"native": action}:
            getattr(handle, action)()
        case {"publish": _}:
            publish_on(handle, op)


def execute_on_pool(sql, name="a"):
    with borrow(name) as conn:
        execute(conn, sql)


def run_local_transaction(handle, sql, end):
    if end == "open":
        begin_local(handle).__enter__()
        execute(handle, sql)
        return
    with contextlib.suppress(Undo), begin_local(handle):
        execute(handle, sql)
        if end == "rollback":
            raise Undo


def call(url, ops, discards):
    try:
        result = http.post(f"{url}/join", json={"ops": ops})
    except Exception as error:
        if not discards:
            raise
        result = error
    if discards:
        synod.Transaction.current().discard(result)
    elif result.status_code != 200:
        raise RuntimeError(result.text)


def spawn(ops):
    first_is_done = threading.Event()

    @client.transactional
    def nested():
        try:
            work(ops[:1])
        finally:
            first_is_done.set()
        work(ops[1:])

    threading.Thread(target=synod.share(nested), daemon=True).start()
    first_is_done.wait()


def initiate(body):
    kept["initiator"] = threading.get_ident()
    attempts = []
    try:
        return run_transaction(body, attempts)
    except Exception as error:
        return failure(error, attempts)


def interrupt(thread_id):
    """Raise an exception in another thread, as a signal handler does in the main one."""
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread_id), ctypes.py_object(RuntimeError))


def run_transaction(body, attempts):
    @client.transactional(**options(body))
    def attempt():
        attempts.append(synod.Transaction.current())
        with work_limit:
            work_in_request(body["ops"])

    attempt()
    txn = attempts[-1]
    return {"visible": txn.visible, "gtid": txn.gtid}


def initiate_enclosed(body):
    with contextlib.suppress(Undo), own_transaction() as handle:
        execute(handle, body["sql"])
        response = initiate(body)
        raise Undo
    return response


def run_hook(name):
    if name.startswith("write:"):
        execute_on_pool(insert(name))
    note(name)


def barrier(body):
    def handler():
        work_in_request(body["ops"])
        return body["output"]

    return {"output": client.barrier(body["id"], body["phase"], body["input"], handler, database="a", timeout=23)}


def dispatch(route, body):
    """Return the fields of the response, if it has any beyond the outcome `committed`."""
    match route:
        case "initiate":
            return initiate(body)
        case "enclosed":
            return initiate_enclosed(body)
        case "barrier":
            return barrier(body)
        case "resolve":
            return {"outcome": "committed" if client.resolve(body["gtid"]) else "aborted"}
        case "interrupt":
            interrupt(kept["initiator"])
        case "late" if "on" in body:
            kept["context"].run(execute_on_pool, body["sql"])
        case "late":
            execute(kept["handle"], body["sql"])
        case "local":
            execute_on_pool(body["sql"])
        case "unmarked/join":
            execute_on_pool(body["ops"][0]["sql"])
        case "reset":
            reset(client)
    return {}


def respond(route, body):
    try:
        return {"outcome": "committed"} | dispatch(route, body)
    except Exception as error:
        return failure(error)


if LIBRARY == "django":
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse, JsonResponse
    from django.urls import path

    if USES_REST_FRAMEWORK:
        from rest_framework.views import APIView as View
    else:
        from django.views import View

    def joining_view(join_options):
        class Join(View):
            @client.join(**join_options)
            def post(self, request):
                assert "synod-context-bin" not in request.headers
                status = work(json.loads(request.body)["ops"])
                return HttpResponse(status=status) if status else None

        return Join.as_view()

    # This view opens its own scopes, to report their outcomes.
    @transaction.non_atomic_requests("default")
    @transaction.non_atomic_requests("b")
    def other(request, route):
        return JsonResponse(respond(route, json.loads(request.body)))

    urlpatterns = [path(route[1:], joining_view(join_options)) for route, join_options in JOINING_ROUTES.items()]
    urlpatterns.append(path("<path:route>", other))
    app = get_wsgi_application()
else:
    import synod.flask
    import synod.wsgi

    if LIBRARY == "flask-sqlalchemy":
        app.wsgi_app = synod.flask.SynodMiddleware(app)
    else:
        app.wsgi_app = synod.wsgi.SynodMiddleware(app.wsgi_app, joins=[f"POST {route}" for route in JOINING_ROUTES])

    def join():
        status = work_in_request(request.json["ops"])
        return ("", status) if status else None

    for route, join_options in JOINING_ROUTES.items():
        app.add_url_rule(route, route, client.join(**join_options)(join), methods=["POST"])
    app.add_url_rule("/<path:route>", "other", lambda route: respond(route, request.json), methods=["POST"])

# The worker inherits this connection to the agent, and must not use it.
with client.transaction():
    pass
