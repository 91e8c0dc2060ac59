"""Passes a scope's context, and no other context variable, to the tasks that the scope submits to a thread pool.

Such a task does not become part of the scope, for which it needs `share`. The context only lets the guards reject its
statements and calls. A plain thread gets nothing, because libraries start their own threads at their first use.
"""

import concurrent.futures

# `asyncio` imports this only at its first `run_in_executor`, which may be too late for the patch.
import concurrent.futures.thread
from collections.abc import Callable
from typing import Any

from ._context import in_scope, membership, setting
from ._patching import wrap_method

_THREAD_POOL_METHODS = ("apply_async", "imap", "imap_unordered", "map", "map_async", "starmap", "starmap_async")


def pass_scope_to_executor(module: Any) -> None:
    wrap_method(module.ThreadPoolExecutor, "submit", _submit)


def pass_scope_to_thread_pool(module: Any) -> None:
    for name in _THREAD_POOL_METHODS:
        wrap_method(module.ThreadPool, name, _submit)


def _submit(submit: Callable[..., Any], executor: object, /, *args: Any, **kwargs: Any) -> Any:
    # This subclass pickles its tasks for other interpreters.
    if not in_scope() or not args or isinstance(executor, getattr(concurrent.futures, "InterpreterPoolExecutor", ())):
        return submit(executor, *args, **kwargs)
    function, *arguments = args
    member = membership.get()

    def run_with_scope(*args: Any, **kwargs: Any) -> Any:
        with setting(membership, member):
            return function(*args, **kwargs)

    # The executor may start a thread now, and some builds of Python give it a copy of this context.
    with setting(membership, None):
        return submit(executor, run_with_scope, *arguments, **kwargs)
