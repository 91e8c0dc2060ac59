"""Runs a real cluster and agent for an application's tests. For pytest, use the fixture `synod_agent`."""

import contextlib
import os
import subprocess
from collections.abc import Iterator

from ._errors import SynodError

__all__ = ["dev_agent"]

_PREFIX = "export SYNOD_AGENT="


@contextlib.contextmanager
def dev_agent(*databases: str) -> Iterator[str]:
    """Run `synod dev` on free ports, and set `SYNOD_AGENT`. Each database is a URL, or NAME=URL.

    The binary is `SYNOD_BINARY`, or `synod` in the path. On exit it finishes all branches.
    """
    command = [os.environ.get("SYNOD_BINARY", "synod"), "dev", "--ports=0,0,0", "--listen=127.0.0.1:0"]
    command += [f"--database={database}" for database in databases]
    previous = os.environ.get("SYNOD_AGENT")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            line = next((line for line in process.stdout or () if line.startswith(_PREFIX)), None)
            if line is None:
                raise SynodError("`synod dev` exited; its error is on stderr")
            os.environ["SYNOD_AGENT"] = line.removeprefix(_PREFIX).strip()
            yield os.environ["SYNOD_AGENT"]
        finally:
            os.environ.pop("SYNOD_AGENT", None)
            if previous is not None:
                os.environ["SYNOD_AGENT"] = previous
            process.terminate()
