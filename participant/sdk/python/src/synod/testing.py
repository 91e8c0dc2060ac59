"""Two levels of testing for an application.

`TestMode` needs no agent, and keeps existing tests working. `dev_agent` runs a real cluster and agent, with which
`vote` stands for a callee and `caller` for an initiator. pytest has the fixtures `synod_test_mode` and `synod_agent`.
"""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping

from ._agent import TIMEOUT, Agent
from ._errors import SynodError, UsageError
from ._incoming import CONTEXT_HEADER
from ._io import Blocking, run
from ._reply import Fields
from ._scope import END_GRACE
from ._settings import variable
from ._stand_in import stand_in
from ._test_mode import TestMode
from ._transaction import VOTES_HEADER

__all__ = ["TestCall", "TestMode", "caller", "dev_agent", "vote"]


@contextlib.contextmanager
def dev_agent(*databases: str) -> Iterator[str]:
    """Run `synod dev` on free ports, and set `SYNOD_AGENT`. Each database is a URL, or NAME=URL.

    Without a database, it also runs a temporary PostgreSQL server, and sets `DATABASE_URL`, which must be unset.
    The binary is `SYNOD_BINARY`, or `synod` in the path. On exit it finishes all branches, and restores the variables.
    """
    if stand_in():
        raise UsageError("a TestMode is on, so no client would use this agent; turn it on only for the other tests")
    if not databases and "DATABASE_URL" in os.environ:
        raise UsageError(
            "DATABASE_URL is set, so code that has already read it would use that database instead of the temporary "
            "one; unset it, or name the database for the tests"
        )
    binary = variable("SYNOD_BINARY") or "synod"
    if shutil.which(binary) is None:
        raise SynodError(f"cannot find `{binary}`; install it, or set SYNOD_BINARY to its path")
    command = [binary, "dev", "--ports=0,0,0", "--listen=127.0.0.1:0"]
    command += [f"--database={database}" for database in databases] or ["--postgres"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            variables = _read_variables(process.stdout or ())
            with _setting(variables):
                yield variables["SYNOD_AGENT"]
        finally:
            process.terminate()


def vote(headers: Mapping[str, str], *, method: str = "POST") -> dict[str, str]:
    """Return the headers with which a stub's 2xx response votes to commit, given the request's headers and method.

    The result is empty if the request carries no transaction, as in test mode.
    """
    context = {CONTEXT_HEADER: _header(headers, CONTEXT_HEADER)}
    if context[CONTEXT_HEADER] is None:
        return {}
    channel, _ = run(Agent(Blocking(), None, None).open("join", TIMEOUT, method=method, headers=context))
    with contextlib.closing(channel.stream):
        return run(channel.request("end", END_GRACE, branches={})).headers


class TestCall:
    """The request of a test client to a route that joins."""

    # pytest would take the class for a test.
    __test__ = False

    def __init__(self, headers: dict[str, str]) -> None:
        self.headers = headers
        """The headers to add to the request."""
        self._result: Fields | None = None

    def complete(self, status: int, headers: Mapping[str, str]) -> None:
        """Report the response."""
        self._result = {"status": status, "votes": _header(headers, VOTES_HEADER)}


@contextlib.contextmanager
def caller(*, method: str = "POST") -> Iterator[TestCall]:
    """Stand for a service that calls a joining route. The block must send one request, and `complete` the call.

    After a 2xx response, the transaction commits at the end of the block, or raises `AbortedError`. After any other, it
    aborts without an error. The block itself is in no scope, and may await.
    """
    channel, _ = run(Agent(Blocking(), None, None).open("begin", TIMEOUT, elapsed_ms=0))
    with contextlib.closing(channel.stream):
        opening = run(channel.request("call", TIMEOUT, method=method, target="the route under test", branches={}))
        call = TestCall(opening.headers)
        yield call
        if call._result is None:
            raise UsageError("the call has no response; pass its status and headers to `complete`")
        run(channel.request("result", TIMEOUT, call=opening.call, **call._result))
        end = channel.request if 200 <= call._result["status"] < 300 else channel.exchange
        run(end("end", END_GRACE, branches={}, error=None))


def _header(headers: Mapping[str, str], name: str) -> str | None:
    return next((value for key, value in headers.items() if key.lower() == name), None)


def _read_variables(lines: Iterable[str]) -> dict[str, str]:
    variables = {}
    for line in lines:
        name, _, value = line.strip().removeprefix("export ").partition("=")
        if name in ("DATABASE_URL", "SYNOD_AGENT"):
            variables[name] = value
        if name == "SYNOD_AGENT":
            return variables
    raise SynodError("`synod dev` exited; its error is on stderr")


@contextlib.contextmanager
def _setting(variables: dict[str, str]) -> Iterator[None]:
    previous = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(previous)
