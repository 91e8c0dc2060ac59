"""Two blocking services that call each other get through a burst that takes all of their request threads."""

import asyncio
import contextlib
import os
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

# The commands end with the number of a listening socket.
UVICORN = "uvicorn mutual_service:fastapi_app --log-level=error --timeout-keep-alive=600 --fd="
GUNICORN = "gunicorn mutual_service:flask_app --log-level=error --threads=4 --keep-alive=600 --bind=fd://"
GUNICORN_SYNC = "gunicorn mutual_service:flask_app --log-level=error --bind=fd://"


@contextlib.contextmanager
def two_services(command: str, database_url: str) -> Iterator[list[str]]:
    """Yield their URLs once both respond."""
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024)) for _ in range(2)]
        urls = [f"http://127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
        for listener, peer in zip(listeners, reversed(urls), strict=True):
            process = subprocess.Popen(
                f"{command}{listener.fileno()}".split(),
                cwd=Path(__file__).parent,
                env=os.environ | {"DATABASE_URL": database_url, "PEER": peer},
                pass_fds=[listener.fileno()],
                process_group=0,
            )
            stack.callback(process.wait)
            stack.callback(os.killpg, process.pid, 9)
        for url in urls:
            httpx.get(url, timeout=60)
        yield urls


async def send_burst(urls: list[str], size: int) -> list[httpx.Response]:
    """Send this many requests to each URL. The limit is below the deadlines, which would end a deadlock too."""
    async with httpx.AsyncClient(limits=httpx.Limits(max_keepalive_connections=0), timeout=None) as http:
        parameters = {"start": time.time() + 1}
        requests = [http.post(url, params=parameters) for _ in range(size) for url in urls]
        return await asyncio.wait_for(asyncio.gather(*requests), 90)


@pytest.mark.parametrize(("command", "size"), [(UVICORN, 60), (GUNICORN, 12)], ids=["uvicorn", "gunicorn"])
def test_burst_commits(command: str, size: int, synod_database_url: str, balances: Callable[[], list[int]]) -> None:
    with two_services(command, synod_database_url) as urls:
        responses = asyncio.run(send_burst([f"{url}/transfer" for url in urls], size))
    assert {response.status_code for response in responses} == {200}
    assert sorted(balances()) == [-1] * 2 * size + [1] * 2 * size + [100]


def test_burst_on_an_optional_route_has_only_retryable_victims(
    synod_database_url: str, balances: Callable[[], list[int]]
) -> None:
    with two_services(UVICORN, synod_database_url) as urls:
        responses = asyncio.run(send_burst([f"{url}/optional" for url in urls], 45))
    statuses = [response.status_code for response in responses]
    assert 200 in statuses
    assert set(statuses) <= {200, 503}
    assert balances().count(1) == statuses.count(200)


def test_deadlock_of_workers_without_call_threads_lasts_until_the_deadline(
    synod_database_url: str, balances: Callable[[], list[int]], tmp_path: Path
) -> None:
    parameters = {"arrivals": str(tmp_path), "deadline": 2}
    with two_services(GUNICORN_SYNC, synod_database_url) as urls, ThreadPoolExecutor() as threads:
        results = list(threads.map(lambda url: httpx.post(f"{url}/deadlock", params=parameters, timeout=60), urls))
    durations = [result.json()["duration"] for result in results if result.json()["has_expired"]]
    assert 1.9 < min(durations) < 25
    assert balances().count(1) == balances().count(-1) == 2 - len(durations)
