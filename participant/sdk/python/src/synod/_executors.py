"""Passes Synod's context, and no other context variable, to the tasks that are submitted to a thread pool.

Such a task does not become part of a scope, for which it needs `share`. The context only lets the guards reject its
statements and calls, and a scope that it begins inside the submitter's local transaction. A plain thread gets nothing,
because libraries start their own threads at their first use.

A future's callback likewise gets the context of the code that adds it, which it also has if the future is done by then.
"""

import concurrent.futures

# `asyncio` imports this only at its first `run_in_executor`, which may be too late for the patch.
import concurrent.futures.thread
from collections.abc import Callable
from typing import Any

from ._context import enclosing_transactions, in_scope, membership, setting
from ._patching import wrap_method

_THREAD_POOL_METHODS = ("apply_async", "imap", "imap_unordered", "map", "map_async", "starmap", "starmap_async")


def pass_scope_to_executor(module: Any) -> None:
    wrap_method(module.ThreadPoolExecutor, "submit", _call_with_context)
    wrap_method(concurrent.futures.Future, "add_done_callback", _call_with_context)


def pass_scope_to_thread_pool(module: Any) -> None:
    for name in _THREAD_POOL_METHODS:
        wrap_method(module.ThreadPool, name, _call_with_context)


def _call_with_context(method: Callable[..., Any], owner: object, /, *args: Any, **kwargs: Any) -> Any:
    """Call a method of an executor or a future, whose first argument is a function that another thread will run."""
    member = membership.get() if in_scope() else None
    transactions = tuple(each for each in enclosing_transactions.get() if each.is_current)
    # This subclass pickles its tasks for other interpreters.
    is_pickled = isinstance(owner, getattr(concurrent.futures, "InterpreterPoolExecutor", ()))
    if not (member or transactions) or not args or is_pickled:
        return method(owner, *args, **kwargs)
    function, *arguments = args

    def run_with_context(*args: Any, **kwargs: Any) -> Any:
        with setting(membership, member), setting(enclosing_transactions, transactions):
            return function(*args, **kwargs)

    # The executor may start a thread now, and some builds of Python give it a copy of this context.
    with setting(membership, None), setting(enclosing_transactions, ()):
        return method(owner, run_with_context, *arguments, **kwargs)
