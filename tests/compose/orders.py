"""orders.py DIRECTORY: runs the Python tutorial's shop against compose.dev.yaml, and replays its transcript.

The Compose file has one database and one agent, so a stub stands for the inventory service.
"""

import os
import re
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import ClassVar

ROOT = Path(__file__).resolve().parents[2]
SDK = ROOT / "participant/sdk/python"
TIMEOUT_SECONDS = 120

sys.path.insert(0, str(SDK / "src"))
from synod.testing import vote  # noqa: E402


class InventoryStub(BaseHTTPRequestHandler):
    """Reserves each item once, as the tutorial's inventory service does."""

    reserved: ClassVar[set[str]] = set()

    def do_POST(self):
        if self.path in self.reserved:
            self.send_response(409)
        else:
            self.reserved.add(self.path)
            self.send_response(200)
            for name, value in vote(self.headers).items():
                self.send_header(name, value)
        self.end_headers()


def main(directory):
    # The addresses come from the comment that gives them to the reader.
    compose_file = (ROOT / "coordinator/deploy/compose.dev.yaml").read_text()
    os.environ.update(re.findall(r"^# +(SYNOD_AGENT|DATABASE_URL)=(\S+)$", compose_file, re.MULTILINE))
    os.environ["PYTHONPATH"] = str(SDK / "src")
    os.chdir(directory)

    names = ["service", "steps", "messages", "locks", "running"]
    pages = "".join((ROOT / f"coordinator/docs/develop/{name}.md").read_text() for name in names)
    blocks = re.findall(r"^```(\w+)\n(.*?)^```", pages, re.MULTILINE | re.DOTALL)
    Path("shop.py").write_text("".join(code for _, code in blocks if code.startswith("# shop.py\n")))
    [transcript] = [code for language, code in blocks if language == "console" and "uvicorn shop:app" in code]
    start, *exchanges = re.split(r"^\$ ", transcript, flags=re.MULTILINE)[1:]
    assert exchanges, "the transcript has no requests"

    inventory = HTTPServer(("127.0.0.1", 8001), InventoryStub)
    threading.Thread(target=inventory.serve_forever, daemon=True).start()
    with subprocess.Popen(start.removesuffix("&\n").split()) as shop:
        try:
            wait_until("the shop listens", is_shop_listening)
            for exchange in exchanges:
                command, _, expected = exchange.strip().partition("\n")
                replay(command, expected)
        finally:
            shop.terminate()


def replay(command, expected):
    print(f"$ {command}\n{expected}", flush=True)
    if command.startswith("psql "):
        # Messages, confirms and cancels follow in the background.
        wait_until(f"`{command}` prints {expected!r}", lambda: output_of(command) == expected)
    else:
        printed = output_of(command)
        assert printed == expected, f"`{command}` printed {printed!r}"


def output_of(command):
    return subprocess.run(command, shell=True, capture_output=True, text=True, timeout=TIMEOUT_SECONDS).stdout.strip()


def is_shop_listening():
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", 8000)) == 0


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.2)


main(*sys.argv[1:])
