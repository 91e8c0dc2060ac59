"""Runs a real cluster and agent for an application's tests. For pytest, use the fixture `synod_agent`."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator

from . import SynodError, UsageError

__all__ = ["dev_agent"]


@contextlib.contextmanager
def dev_agent(*databases: str) -> Iterator[str]:
    """Run `synod dev` on free ports, and set `SYNOD_AGENT`. Each database is a URL, or NAME=URL.

    Without a database, it also runs a temporary PostgreSQL server, and sets `DATABASE_URL`, which must be unset.
    The binary is `SYNOD_BINARY`, or `synod` in the path. On exit it finishes all branches, and restores the variables.
    """
    if not databases and "DATABASE_URL" in os.environ:
        raise UsageError(
            "DATABASE_URL is set, so code that has already read it would use that database instead of the temporary "
            "one; unset it, or name the database for the tests"
        )
    binary = os.environ.get("SYNOD_BINARY", "synod")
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
