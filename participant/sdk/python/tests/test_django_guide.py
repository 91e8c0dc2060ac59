"""Follows the page on Django in a new project."""

import os
import re
import socket
import subprocess
import sys

import httpx
from support import DJANGO_DRIVER, PAGES, django_database, running

CONSUMER = """
from stock.models import Purchase
from stock.views import client

@client.consumer("report")
def report(message):
    print(Purchase.objects.count(), flush=True)
"""
PUBLISH = "import django.db, synod.django; django.db.transaction.atomic(synod.django.publish)('report', '')"


def create_project(directory, database_url):
    def append(name, code):
        (directory / name).parent.mkdir(exist_ok=True)
        with (directory / name).open("a") as file:
            file.write(code + "\n")

    subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", directory], check=True)
    append("mysite/settings.py", f"DATABASES['default'] = {django_database(database_url) | {'ATOMIC_REQUESTS': True}}")
    if DJANGO_DRIVER == "pymysql":
        append("mysite/__init__.py", "import pymysql; pymysql.install_as_MySQLdb()")
    page = (PAGES / "python/django.md").read_text()
    for name, code in re.findall(r"```python\n# ((?:mysite|stock)/\S+)\n(.*?)```", page, re.DOTALL):
        append(name, code)
    append("stock/__init__.py", "")
    append("stock/consumers.py", CONSUMER)


def test_project_commits_aborts_and_consumes(synod_agent, synod_database_url, tmp_path):
    create_project(tmp_path, synod_database_url)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        variables = {"INVENTORY_URL": url, "DJANGO_SETTINGS_MODULE": "mysite.settings"}
        options = {"cwd": tmp_path, "env": os.environ | variables}
        subprocess.run([sys.executable, "manage.py", "migrate", "stock", "--run-syncdb"], check=True, **options)

        token = "x" * 32
        csrf = {"cookie": f"csrftoken={token}", "x-csrftoken": token}
        server = ["uvicorn", "mysite.asgi:application", f"--fd={listener.fileno()}"]
        with running(server, pass_fds=[listener.fileno()], **options):
            responses = [httpx.post(f"{url}/orders/nut", headers=csrf, timeout=120).text for _ in range(2)]
    assert responses == ["placed", "sold out"]

    with running(["synod-workers", "stock.views:client", "stock.consumers"], **options) as workers:
        assert workers.stdout.readline() == "workers started\n"
        subprocess.run([sys.executable, "manage.py", "shell", "-c", PUBLISH], check=True, **options)
        assert workers.stdout.readline() == "1\n"
        workers.terminate()
        assert workers.wait(60) == 0
