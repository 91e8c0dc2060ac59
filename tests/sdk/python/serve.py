"""Starts the adapter that INTEGRATION names."""

import ctypes
import json
import os
import signal
import sys

import stack

import synod

if sys.argv[1:] == ["--versions"]:
    print(json.dumps(stack.versions()))
    sys.exit()

# These cases are how a newer version gets tested.
synod.allow_untested_versions("Django", "Flask-SQLAlchemy", "psycopg", "SQLAlchemy")

listen = os.environ["LISTEN"]

if stack.IS_ASYNC:
    import uvicorn

    host, port = listen.split(":")
    # By default, it closes an idle connection at the same age up to which httpx reuses one.
    uvicorn.run(
        "asynchronous:app", host=host, port=int(port), log_level="warning", access_log=False, timeout_keep_alive=600
    )
else:
    from gunicorn.app.base import BaseApplication

    class Server(BaseApplication):
        def load_config(self):
            for name, value in {"bind": listen, "threads": 60, "preload_app": True, "loglevel": "warning"}.items():
                self.cfg.set(name, value)
            self.cfg.set("post_fork", lambda server, worker: self.start_workers())

        def load(self):
            import blocking

            return blocking.app

        def start_workers(self):
            # PR_SET_PDEATHSIG: the harness kills only the master.
            ctypes.CDLL(None).prctl(1, signal.SIGKILL)
            self.workers = sys.modules["blocking"].client.workers()
            self.workers.__enter__()

    Server().run()
