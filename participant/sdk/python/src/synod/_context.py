"""Determines which scope, if any, the running code belongs to.

A new task inherits its creator's context variables, even if it goes on to serve other requests. So the context also
records who may use the scope. In all other code, it serves only to detect mistakes.
"""

import asyncio
import contextlib
import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, overload

from ._errors import UsageError
from ._io import invoke, run

if TYPE_CHECKING:
    from ._incoming import IncomingRequest
    from ._local_transactions import LocalTransaction
    from ._savepoints import Savepoint
    from ._scope import Scope


# Ends the message of an error in a task that has only inherited a scope's context.
INHERITANCE_REMEDY = (
    ". This task has inherited the context of the scope that started it; if it is a background worker, such as a "
    "queue's, start it at startup or in `with synod.outside():`"
)


def task_or_thread() -> object:
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


@dataclass(frozen=True)
class Membership:
    """Permits one task or thread to use a scope."""

    scope: Scope
    owner: object = field(default_factory=task_or_thread)
    # Recognizes the threads in which a framework runs parts of the owner's work.
    is_worker_thread: Callable[[], bool] | None = None
    # The savepoints that were open around the call of `share`.
    savepoints: tuple[Savepoint, ...] = ()

    def includes_caller(self) -> bool:
        if self.owner is task_or_thread():
            return True
        return self.is_worker_thread is not None and self.is_worker_thread()


membership: ContextVar[Membership | None] = ContextVar("synod_membership", default=None)
# The membership that the enclosing `outside` block has set aside.
suspended: ContextVar[Membership | None] = ContextVar("synod_suspended", default=None)
incoming: ContextVar[IncomingRequest | None] = ContextVar("synod_request", default=None)
# The local transactions that this code, or the code that started its task, has begun or written in. Some have ended.
enclosing_transactions: ContextVar[tuple[LocalTransaction, ...]] = ContextVar("synod_enclosing", default=())
# True while the SDK itself opens, prepares or closes a branch. The guards let those statements pass.
is_managing_branch: ContextVar[bool] = ContextVar("synod_is_managing_branch", default=False)


class setting[T]:
    """Sets a context variable for a block. A class costs a fraction of a generator, and each script needs one."""

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, *_: object) -> None:
        self._variable.reset(self._token)


def ambient_scope() -> Scope | None:
    """Return the context's scope. It may have ended, or belong to another task."""
    member = membership.get()
    return member.scope if member else None


def waiting_scope() -> Scope | None:
    """Return the scope that is waiting for the caller's `outside` block to finish."""
    member = suspended.get()
    return member.scope if member and member.includes_caller() else None


def require(*, is_async: bool | None = None) -> Scope:
    """Return the open scope that the caller belongs to."""
    scope = ambient_scope()
    if scope is None:
        raise UsageError(
            "there is no transaction here; use `transactional`, `join`, a consumer or a barrier. "
            "A FastAPI dependency is part of its view's transaction only with the route class `SynodRoute`"
        )
    scope.check_caller()
    scope.use_count += 1
    if is_async is not None and scope.is_async != is_async:
        scope.reject("blocking code needs a scope of synod.Client, and async code one of synod.AsyncClient")
    return scope


def in_scope() -> bool:
    """Return whether this code was started by a transaction, consumer or barrier, and so must enlist its pools."""
    return membership.get() is not None and not is_managing_branch.get()


def in_transaction() -> bool:
    """Return whether this code was started by a global transaction, so that its requests must be calls."""
    scope = ambient_scope()
    return scope is not None and scope.kind in ("initiator", "callee")


def current_owner() -> object:
    """Return the request being handled, or else the running task or thread, as a key for a weak dictionary."""
    return incoming.get() or task_or_thread()


@overload
def share[T](work: Awaitable[T], /) -> Coroutine[Any, Any, T]: ...


@overload
def share[**P, T](work: Callable[P, T], /) -> Callable[P, T]: ...


def share(work: Any, /) -> Any:
    """Make a coroutine, or one call of a function, part of the current scope in another task or thread.

    For example, `asyncio.gather(share(debit()), share(credit()))` or `executor.submit(share(debit), 10)`.
    The scope commits only if the work has finished by then, without an exception.
    """
    if asyncio.isfuture(work) or inspect.iscoroutinefunction(work):
        raise UsageError(f"`share` was given {work!r}; pass it a coroutine, as in `create_task(share(work()))`")
    scope = require()
    ticket = scope.add_shared_work()
    savepoints = scope.savepoints.on_share_begin(ticket)
    if inspect.isawaitable(work):
        return _await_shared(scope, savepoints, ticket, work)
    first_call = threading.Lock()

    @functools.wraps(work)
    def shared(*args: Any, **kwargs: Any) -> Any:
        if not first_call.acquire(blocking=False):
            scope.reject("a shared function was called twice; use `share` once for each call")
        with _running_shared(Membership(scope, savepoints=savepoints), ticket):
            return run(invoke(work, *args, **kwargs))

    return shared


def lend_scope[T](
    work: Callable[[], Awaitable[T]], *, is_worker_thread: Callable[[], bool]
) -> Callable[[], Coroutine[Any, Any, T]]:
    """Let `work` use the current scope in an event loop. The calling thread must block until it has finished.

    The scope also admits the threads that inherit the work's context, if `is_worker_thread` returns true there.
    """
    scope = require()

    async def run_as_member() -> T:
        with setting(membership, Membership(scope, is_worker_thread=is_worker_thread)):
            return await work()

    return run_as_member


async def _await_shared[T](scope: Scope, savepoints: tuple[Savepoint, ...], ticket: object, work: Awaitable[T]) -> T:
    with _running_shared(Membership(scope, savepoints=savepoints), ticket):
        return await work


@contextlib.contextmanager
def _running_shared(member: Membership, ticket: object) -> Iterator[None]:
    try:
        with setting(membership, member):
            yield
    except BaseException as error:
        member.scope.prevent_commit(error)
        raise
    finally:
        member.scope.savepoints.on_share_end(ticket)
        member.scope.shared_work.discard(ticket)
