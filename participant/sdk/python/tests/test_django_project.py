"""A Django project's own tests, under both of its usual runners. Each needs a process of its own."""

import os
import subprocess
import sys

import pytest
from support import django_database

FILES = {
    "shop/__init__.py": "",
    "shop/apps.py": """
import synod.django
from django.apps import AppConfig

class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        synod.django.register()
""",
    "shop/models.py": """
from django.db import models

class Order(models.Model):
    item = models.CharField(max_length=100)
""",
    "shop/urls.py": """
import synod.django
from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from .models import Order

client = synod.Client()
emails = []

@client.transactional
def place(item):
    Order.objects.create(item=item)
    synod.django.publish("placed", item)
    transaction.on_commit(lambda: emails.append(item))

@client.join
def order(request, status):
    place("bolt")
    return HttpResponse(status=status)

urlpatterns = [path("<int:status>", order)]
""",
    "test_without_agent.py": """
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import synod
from django.db import IntegrityError, connections, transaction
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from shop.models import Order
from shop.urls import client, emails, place
from synod.testing import TestMode

mode = TestMode().start()

class InTransaction(TestCase):
    @classmethod
    def setUpTestData(cls):
        place("nut")

    def test_route(self):
        self.assertEqual([self.client.post(f"/{status}").status_code for status in (409, 201)], [409, 201])
        self.assertQuerySetEqual(Order.objects.order_by("id").values_list("item", flat=True), ["nut", "bolt"])
        self.assertEqual([message.body for message in mode.published()[-2:]], [b"nut", b"bolt"])

    def test_hooks_wait_for_the_test(self):
        emails.clear()
        with self.captureOnCommitCallbacks(execute=True):
            place("bolt")
            client.transactional(transaction.on_commit)(lambda: emails.append("no query"))
            self.assertEqual(emails, [])
        self.assertEqual(emails, ["bolt", "no query"])

    def test_scope_costs_the_queries_of_atomic(self):
        with self.assertNumQueries(3):
            place("bolt")

    def test_outside_and_a_callee_see_the_rows_of_the_test(self):
        with client.transaction():
            place("washer")
            with synod.outside(), transaction.atomic(durable=True):
                self.assertTrue(Order.objects.filter(item="nut").exists())
            with synod.outside(), self.assertRaises(IntegrityError):
                Order.objects.create(item=None)
            self.assertEqual(self.client.post("/201").status_code, 201)
        self.assertEqual(Order.objects.count(), 3)

    def test_scopes_of_two_threads_that_overlap_on_one_connection_fail(self):
        # LiveServerTestCase shares a connection to SQLite in this way.
        connection = connections["default"]
        connection.inc_thread_sharing()
        self.addCleanup(connection.dec_thread_sharing)
        opened, written = Event(), Event()

        @client.transactional
        def place_later():
            opened.set()
            written.wait()
            place("lost")

        with ThreadPoolExecutor(1, initializer=connections.__setitem__, initargs=["default", connection]) as thread:
            attempts = [thread.submit(place_later), thread.submit(place, "lost")]
            opened.wait()
            with self.assertRaises(synod.UsageError), client.transaction():
                place("lost")
                written.set()
                errors = [type(attempt.exception()) for attempt in attempts]
        self.assertEqual(errors, [synod.UsageError, synod.UsageError])
        self.assertQuerySetEqual(Order.objects.values_list("item", flat=True), ["nut"])

class WithoutTransaction(TransactionTestCase):
    def test_hooks_run(self):
        emails.clear()
        self.client.post("/409")
        self.client.post("/201")
        self.assertEqual((emails, Order.objects.count()), (["bolt"], 1))

class WithoutDatabase(SimpleTestCase):
    def test_queries_are_blocked(self):
        with self.assertRaisesRegex(Exception, "not allowed"):
            place("bolt")
""",
    "test_blocker.py": """
import pytest
from shop.models import Order

def test_unmarked_test_cannot_reach_the_database():
    with pytest.raises(RuntimeError, match="Database access not allowed"):
        Order.objects.count()
""",
    "test_with_agent.py": """
import synod.django
from django.test import TransactionTestCase
from shop.models import Order
from shop.urls import client
from synod.testing import caller, dev_agent

class WithAgent(TransactionTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.enterClassContext(dev_agent(synod.django.database_url()))
        # Publishing needs a subscription.
        client.consumer("placed", concurrency=1)(lambda message: None)
        with client.workers():
            pass

    def test_route(self):
        for status in (409, 201):
            with caller() as call:
                response = self.client.post(f"/{status}", headers=call.headers)
                call.complete(response.status_code, response.headers)
        self.assertEqual(Order.objects.count(), 1)
""",
}

PYTEST = ["pytest", "-p", "no:cacheprovider"]
DJANGO_TEST = ["django", "test", "--noinput"]


def run_project(directory, database, *command):
    settings = {
        "DATABASES": {"default": database},
        "DEFAULT_AUTO_FIELD": "django.db.models.AutoField",
        "INSTALLED_APPS": ["shop"],
        "MIDDLEWARE": ["synod.django.SynodMiddleware"],
        "ROOT_URLCONF": "shop.urls",
        "SECRET_KEY": "none",
    }
    files = FILES | {"settings.py": "".join(f"{name} = {value!r}\n" for name, value in settings.items())}
    (directory / "shop").mkdir()
    for name, text in files.items():
        (directory / name).write_text(text)
    variables = os.environ | {"DJANGO_SETTINGS_MODULE": "settings", "SYNOD_AGENT": "unix:///no/agent"}
    subprocess.run([sys.executable, "-m", *command], cwd=directory, env=variables, check=True)


@pytest.mark.parametrize(
    "runner",
    [[*PYTEST, "test_blocker.py", "test_without_agent.py"], [*DJANGO_TEST, "test_without_agent"]],
    ids=["pytest", "Django"],
)
def test_tests_pass_on_sqlite_without_an_agent(tmp_path, runner):
    run_project(tmp_path, {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "real.db")}, *runner)
    assert not (tmp_path / "real.db").exists()


@pytest.mark.parametrize("module", ["test_without_agent", "test_with_agent"])
def test_tests_pass_on_the_database_that_django_creates(tmp_path, empty_database_url, module):
    run_project(tmp_path, django_database(empty_database_url), *DJANGO_TEST, module)
