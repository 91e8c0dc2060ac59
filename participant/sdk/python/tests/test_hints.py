"""The hints that follow a publish. Each publisher is a process of its own, because a process has only one sender."""

import contextlib
import os
import socket
import subprocess
import sys

import pytest
from mode_cases import unique
from support import running, wait_until

# Runs each line of its input, and confirms it.
PUBLISHER = """
import datetime, os, sys, time, psycopg, synod
from synod.psycopg import publish, publish_many

url, *topics = sys.argv[1:]
conn = psycopg.connect(url, autocommit=True)

def publish_in_child(topic):
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.close(writer)
        publish(psycopg.connect(url, autocommit=True), topic, "")
        # This returns when the parent exits.
        os.read(reader, 1)
        os._exit(0)

for line in sys.stdin:
    exec(line)
    print("done", flush=True)
"""


@pytest.fixture
def topics(client):
    names = sorted(unique("hinted") for _ in range(3))
    for name in names:
        client.consumer(name, concurrency=1)(print)
    with client.workers():
        return names


@pytest.fixture
def publisher(synod_database_url, topics):
    @contextlib.contextmanager
    def start(address):
        command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", PUBLISHER, synod_database_url, *topics]
        pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
        with running(command, env=os.environ | {"SYNOD_AGENT": address}, **pipes) as process:

            def run(line):
                print(line, file=process.stdin, flush=True)
                assert process.stdout.readline() == "done\n", process.stderr.read()

            yield run
            assert (process.communicate(timeout=60), process.returncode) == (("", ""), 0)

    return start


def record_hints(proxy):
    hinted = []
    proxy.on_request["published"] = lambda request: hinted.extend(request["topics"])
    return hinted


def test_hint_names_the_topics_that_are_not_scheduled(proxy, publisher, topics):
    hinted = record_hints(proxy)
    with publisher(proxy.address) as run:
        run("publish(conn, topics[0], '', deliver_at=datetime.datetime.now(datetime.UTC))")
        run("publish_many(conn, [synod.OutgoingMessage(topic, '') for topic in topics[1:]])")
        wait_until(lambda: len(hinted) >= 2)
    assert sorted(hinted) == topics[1:]


def test_hint_goes_to_the_agent_of_a_client_also_after_a_fork(proxy, publisher, topics, tmp_path):
    hinted = record_hints(proxy)
    with publisher(f"unix://{tmp_path}/absent.sock") as run:
        run(f"client = synod.AsyncClient({proxy.address!r}); publish(conn, topics[0], '')")
        wait_until(lambda: hinted)
        run("publish_in_child(topics[1])")
        wait_until(lambda: len(hinted) >= 2)
    assert hinted == topics[:2]


def test_publish_is_silent_without_an_agent_and_hints_resume(proxy, publisher, topics, tmp_path):
    hinted = record_hints(proxy)
    with publisher(f"unix://{tmp_path}/absent.sock") as run:
        run("publish(conn, topics[0], ''); time.sleep(0.1); publish(conn, topics[0], '')")
        run(f"os.environ['SYNOD_AGENT'] = {proxy.address!r}; publish(conn, topics[1], '')")
        wait_until(lambda: topics[1] in hinted)


def test_hanging_agent_delays_neither_a_publish_nor_the_exit(publisher):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        with publisher(f"tcp://token@127.0.0.1:{listener.getsockname()[1]}") as run:
            run("publish(conn, topics[0], '')")
            connection, _ = listener.accept()
            assert b"hello" in connection.recv(1000)
            run("publish(conn, topics[0], '')")
            # The sender is still waiting for its reply.
            with pytest.raises(BlockingIOError):
                connection.recv(1, socket.MSG_DONTWAIT)
        connection.close()
