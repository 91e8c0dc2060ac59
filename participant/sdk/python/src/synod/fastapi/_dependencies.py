"""Decides when the code after `yield` in a FastAPI dependency runs.

FastAPI runs it after the response, so an application may send an email there. In a view that joins, it therefore waits
for the outcome. A dependency that uses the transaction is the exception, because its code may still write.
"""

import asyncio
import contextlib
import contextvars
import functools
import logging
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import Any

import fastapi.dependencies.utils
from fastapi import Request, Response

from .. import AbortedError, InDoubtError, UsageError, outside
from ..integration import IncomingRequest, lend_scope, wrap_method

logger = logging.getLogger("synod")

Handler = Callable[[Request], Awaitable[Response]]

# Where FastAPI collects the exit code of dependencies with `yield`. These keys are not public.
_REQUEST_STACK = "fastapi_inner_astack"
_FUNCTION_STACK = "fastapi_function_astack"

_SWALLOWED = "a dependency has swallowed the view's exception; raise it again after `yield`"

# The event loop holds its tasks only weakly.
_waiting_tasks: set[asyncio.Task[None]] = set()


async def respond(handler: Handler, request: Request, request_stack: contextlib.AsyncExitStack) -> Response:
    """Run FastAPI's handler, and then the exit code of its dependencies, which would otherwise follow the response."""
    response = None
    async with contextlib.AsyncExitStack() as stacks:
        for key, stack in ((_REQUEST_STACK, request_stack), (_FUNCTION_STACK, contextlib.AsyncExitStack())):
            if key not in request.scope:
                raise UsageError(f"FastAPI {fastapi.__version__} is not supported, because its requests lack `{key}`")
            stacks.callback(request.scope.update, {key: request.scope[key]})
            request.scope[key] = await stacks.enter_async_context(stack)
        response = await handler(request)
    if response is None:
        raise UsageError(_SWALLOWED)
    return response


async def respond_as_callee(
    handler: Handler, request: Request, incoming: IncomingRequest, is_worker_thread: Callable[[], bool]
) -> Response:
    """Like `respond`, but the dependencies that do not use the transaction exit once its outcome is known.

    A dependency must exit in the task in which it was entered. That is not the request's own task, because a caller in
    the same process waits for that task before it commits.
    """
    _track_dependencies()
    stack = _DividingStack(incoming)
    respond_in_scope = lend_scope(lambda: respond(handler, request, stack), is_worker_thread=is_worker_thread)
    responded: asyncio.Future[tuple[Response, contextvars.Context]] = asyncio.Future()
    exited: Future[None] = Future()

    async def run() -> None:
        with contextlib.ExitStack() as after_scope:
            after_scope.callback(exited.set_result, None)
            async with stack.deferred:
                responded.set_result((await respond_in_scope(), contextvars.copy_context()))
                if stack.has_deferred:
                    outcome = incoming.watch_outcome(until=exited)
                    after_scope.enter_context(outside())
                    _raise_unless_committed(await asyncio.wrap_future(outcome))

    task = asyncio.create_task(run())
    events: list[asyncio.Future[Any]] = [task, responded]
    try:
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:
        task.cancel()
        await task
        raise
    if not responded.done():
        await task
        raise UsageError(_SWALLOWED)
    _waiting_tasks.add(task)
    task.add_done_callback(_on_exit)
    response, context = responded.result()
    # Hooks and middleware expect the variables that the view has set.
    for variable, value in context.items():
        variable.set(value)
    return response


class _NotCommittedError(AbortedError):
    """Raised at a dependency's `yield`. Unlike the dependency's own errors, it is not logged."""


def _raise_unless_committed(outcome: str) -> None:
    if outcome == "aborted":
        raise _NotCommittedError("the view's work was aborted or discarded")
    if outcome == "in_doubt":
        raise InDoubtError("the view's work may have committed, but its outcome is unknown")


def _on_exit(task: asyncio.Task[None]) -> None:
    _waiting_tasks.discard(task)
    error = None if task.cancelled() else task.exception()
    if error and not isinstance(error, _NotCommittedError):
        logger.error("a dependency failed after its transaction's outcome", exc_info=error)


class _DividingStack(contextlib.AsyncExitStack):
    """Keeps the dependencies that use the transaction, themselves or through others, and defers the rest.

    FastAPI solves a dependency's own dependencies, and then calls it unless it has cached the result.
    """

    def __init__(self, incoming: IncomingRequest) -> None:
        super().__init__()
        self.deferred = contextlib.AsyncExitStack()
        self.has_deferred = False
        self._incoming = incoming
        self._use_count = incoming.scope_use_count
        # The functions of the dependencies that are being solved, outermost first, and of the last one to be solved.
        self._solving: list[object] = []
        self._solved: object = None
        # By their ids. FastAPI keeps the functions alive.
        self._users: set[int] = set()

    async def solve(self, function: object, solve_dependencies: Callable[[], Awaitable[Any]]) -> Any:
        self._record_use()
        self._solving.append(function)
        try:
            return await solve_dependencies()
        finally:
            self._record_use()
            self._solved = self._solving.pop()

    def _record_use(self) -> None:
        has_used = self._incoming.scope_use_count != self._use_count
        self._use_count = self._incoming.scope_use_count
        if self._solved is not None and (has_used or id(self._solved) in self._users):
            self._users.update(map(id, [self._solved, *self._solving]))
        self._solved = None

    async def enter_async_context(self, cm: Any) -> Any:
        function = self._solved
        own_stack = contextlib.AsyncExitStack()
        value = await own_stack.enter_async_context(cm)
        self._record_use()
        # FastAPI also puts the task group of a streamed response here.
        is_deferred = function is not None and id(function) not in self._users
        self.has_deferred |= is_deferred
        (self.deferred if is_deferred else self).push_async_exit(own_stack)
        return value

    def enter_context(self, cm: Any) -> Any:
        """FastAPI enters a cancel scope here, which must enclose all dependencies."""
        return self.deferred.enter_context(cm)


@functools.cache
def _track_dependencies() -> None:
    """The function calls itself by this name for each dependency. No public interface shows which one is running."""

    def solve(solve_dependencies: Callable[..., Awaitable[Any]], **arguments: Any) -> Awaitable[Any]:
        stack = getattr(arguments["request"], "scope", {}).get(_REQUEST_STACK)
        if not isinstance(stack, _DividingStack):
            return solve_dependencies(**arguments)
        return stack.solve(arguments["dependant"].call, lambda: solve_dependencies(**arguments))

    wrap_method(fastapi.dependencies.utils, "solve_dependencies", solve)
