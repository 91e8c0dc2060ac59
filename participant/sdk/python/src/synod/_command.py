"""The command `synod-workers`."""

import argparse
import asyncio
import contextlib
import importlib
import logging
import os
import pkgutil
import queue
import signal
import sys
from collections.abc import Callable
from typing import Any

from ._client import AsyncClient, Client

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


def main() -> None:
    parser = _create_parser()
    arguments = parser.parse_args()
    sys.path.insert(0, os.getcwd())
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        importlib.import_module("django").setup()
    for module in arguments.modules:
        importlib.import_module(module)
    client = pkgutil.resolve_name(arguments.client)
    lifespan = pkgutil.resolve_name(arguments.lifespan) if arguments.lifespan else contextlib.nullcontext
    if not isinstance(client, Client | AsyncClient):
        parser.error(f"{arguments.client} is a {type(client).__name__}; name a Synod client, as in shop:client")
    if not client._subscriptions:
        parser.error(f"{arguments.client} has no consumers or steps; also name the modules that define them")

    # This has no effect if the application has configured its logging.
    logging.basicConfig()
    if isinstance(client, AsyncClient):
        asyncio.run(_run_async(client, lifespan))
    else:
        _run_blocking(client, lifespan)


def _create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="synod-workers",
        description="Run a client's consumers, confirms and cancels. SIGTERM and SIGINT let running handlers finish.",
        epilog="If DJANGO_SETTINGS_MODULE is set, Django is set up first.",
    )
    parser.add_argument("client", metavar="MODULE:CLIENT", help="a synod.Client or synod.AsyncClient")
    parser.add_argument("modules", metavar="MODULE", nargs="*", default=[], help="further modules to import")
    parser.add_argument(
        "--lifespan",
        metavar="MODULE:FUNCTION",
        help="returns a context manager in which the workers run; an async one for an AsyncClient",
    )
    return parser


def _run_blocking(client: Client, lifespan: Callable[[], Any]) -> None:
    # Unlike an event, this queue is safe to use in a signal handler.
    signals: queue.SimpleQueue[int] = queue.SimpleQueue()
    with lifespan():
        for number in STOP_SIGNALS:
            signal.signal(number, lambda received, _: signals.put(received))
        with client.workers():
            _announce_start()
            signals.get()


async def _run_async(client: AsyncClient, lifespan: Callable[[], Any]) -> None:
    stopping = asyncio.Event()
    async with lifespan():
        for number in STOP_SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, stopping.set)
        async with client.workers():
            _announce_start()
            await stopping.wait()


def _announce_start() -> None:
    print("workers started", flush=True)
