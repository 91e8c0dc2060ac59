"""The adapter for blocking code, under gunicorn: Flask with psycopg or SQLAlchemy, or Django."""

import functools
import json
import time

import httpx
import requests
import synod
import synod.httpx
import synod.requests
from common import INTEGRATION, PEER, URLS, Entry, failure, options, reset, sqlalchemy_url
from synod.wsgi import SynodMiddleware

client, kept = synod.Client(), []

if INTEGRATION == "psycopg":
    import synod.psycopg
    from psycopg_pool import ConnectionPool

    pools = {name: ConnectionPool(url, min_size=2, open=False) for name, url in URLS.items()}

    def enlist(name):
        pools[name].open()
        return synod.psycopg.connection(pools[name], database=name)

    def execute(handle, sql):
        handle.execute(sql)

    def local(sql):
        with pools["a"].connection() as conn:
            conn.execute(sql)

    def save(handle, id):
        handle.execute("INSERT INTO ledger VALUES (%s)", [id])

    publish, on_commit = synod.psycopg.publish, None

elif INTEGRATION == "django":
    from urllib.parse import urlsplit

    import django
    import synod.django
    from django.conf import settings
    from django.db import connections, models, transaction

    def setting(name):
        url = urlsplit(URLS[name])
        login = {"USER": url.username, "PASSWORD": url.password, "HOST": url.hostname, "PORT": url.port}
        return {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": {"pool": {"min_size": 2}}, **login}

    aliases = {"a": "default", "b": "b"}
    databases = {alias: setting(name) for name, alias in aliases.items()}
    settings.configure(DATABASES=databases, ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], SECRET_KEY="none")
    django.setup()

    class Row(models.Model):
        id = models.CharField(primary_key=True)

        class Meta:
            app_label, db_table = "adapter", "ledger"

    class Handle:
        def __init__(self, using):
            self.using, self.cursor = using, connections[using].cursor()
            self.commit, self.rollback = connections[using].commit, connections[using].rollback

    def enlist(name):
        synod.django.enlist(aliases[name], database=name)
        return Handle(aliases[name])

    def execute(handle, sql):
        handle.cursor.execute(sql)

    def local(sql):
        connections["default"].cursor().execute(sql)

    def save(handle, id):
        Row.objects.using(handle.using).create(id=id)

    def publish(handle, *args, **kwargs):
        synod.django.publish(*args, using=handle.using, **kwargs)

    def on_commit(handle, hook):
        transaction.on_commit(hook, handle.using)

else:
    import synod.sqlalchemy
    from sqlalchemy import create_engine, event, text

    engines = {name: create_engine(sqlalchemy_url(name), pool_size=2, max_overflow=0) for name in URLS}

    def enlist(name):
        return synod.sqlalchemy.session(engines[name], database=name)

    def execute(handle, sql):
        handle.execute(text(sql))

    def local(sql):
        with engines["a"].begin() as conn:
            conn.execute(text(sql))

    def save(handle, id):
        handle.add(Entry(id=id))

    def on_commit(handle, hook):
        event.listen(handle, "after_commit", lambda _: hook())

    publish = synod.sqlalchemy.publish

if INTEGRATION == "psycopg":
    http = httpx.Client(transport=synod.httpx.Transport(), timeout=30, follow_redirects=True)
else:
    http = requests.Session()
    http.mount("http://", synod.requests.Adapter())


def note(event, body=""):
    requests.post(f"{PEER}/note/{event}", data=body).raise_for_status()


@client.step("payment", database="a")
def payment(step, input):
    note("try", input)


payment.on_confirm(lambda step, input, output: note("confirm", input))
payment.on_cancel(lambda step, input: note("cancel", input))


@client.consumer("events", database="a")
def consume(message):
    work(message.json(), attempt=message.attempt)


def work(ops, attempt=0, hooks=None):
    for op in ops:
        try:
            perform(op, attempt, hooks)
        except Exception:
            if not op.get("ignore"):
                raise
    return next((op["status"] for op in ops if "status" in op), 200)


def perform(op, attempt, hooks):
    handle = enlist(op.get("database") or op["keep"]) if "database" in op or "keep" in op else None
    match op:
        case {"sql": sql}:
            execute(handle, sql)
        case {"orm": id}:
            save(handle, id)
        case {"native": action}:
            getattr(handle, action)()
        case {"keep": _}:
            kept[:] = [handle]
        case {"publish": ops, "key": key}:
            publish(handle, "events", ops, key=key)
        case {"hook": event}:
            hook = functools.partial(note, event)
            on_commit(handle, hook) if on_commit else hooks.append(hook)
        case {"call": url, "ops": ops}:
            response = http.post(f"{url}/join", json={"ops": ops})
            if op.get("discard"):
                synod.Transaction.current().discard(response)
            elif response.status_code != 200:
                raise RuntimeError(response.text)
        case {"step": input}:
            payment(input)
        case {"lock": name}:
            synod.Transaction.current().lock(name)
        case {"note": event}:
            note(event)
        case {"sleep": ms}:
            time.sleep(ms / 1000)
        case {"fail": when} if when == "permanent" or attempt == 1:
            raise RuntimeError("the work failed")


def initiate(body):
    hooks = []
    client.transactional(**options(body))(work)(body["ops"], hooks=hooks)
    for hook in hooks:
        hook()


def barrier(body):
    def handler():
        work(body["ops"])
        return body["output"]

    return client.barrier(body["id"], body["phase"], body["input"], handler, database="a")


ROUTES = {
    "initiate": initiate,
    "barrier": barrier,
    "late": lambda body: execute(kept[0], body["sql"]),
    "local": lambda body: local(body["sql"]),
    "reset": lambda body: reset(client),
}


def respond(route, body):
    try:
        return {"outcome": "committed", "output": ROUTES[route](body)}
    except Exception as error:
        return failure(error)


if INTEGRATION == "django":
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse, JsonResponse
    from django.urls import path

    urlpatterns = [
        path("join", client.join(lambda request: HttpResponse(status=work(json.loads(request.body)["ops"])))),
        path("<route>", lambda request, route: JsonResponse(respond(route, json.loads(request.body)))),
    ]
    app = SynodMiddleware(get_wsgi_application())
else:
    from flask import Flask, request

    app = Flask(__name__)
    app.wsgi_app = SynodMiddleware(app.wsgi_app)
    app.add_url_rule("/join", "join", client.join(lambda: ("", work(request.json["ops"]))), methods=["POST"])
    app.add_url_rule("/<route>", "other", lambda route: respond(route, request.json), methods=["POST"])

# The worker inherits this connection to the agent, and must not use it.
with client.transaction():
    pass
