"""The interface for a server framework.

A view that joins prepares its branches in its own thread or task. The middleware then votes, once it knows the status.
If an optional or read-only route has begun a transaction of its own, the middleware commits that instead.
"""

import contextlib
import contextvars
import functools
import json
import re
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Literal, get_args

from ._agent import TIMEOUT, Agent, AgentLostError
from ._context import ambient_scope, enclosing_transactions, incoming, require, setting
from ._database import Hook, outside
from ._ending import replaces_response
from ._enlistment import logger
from ._errors import RetryableError, SynodError, UsageError, after_step, from_reply, quote, unwrap
from ._hooks import SHUTDOWN_TIMEOUT, run_hooks_after_commit, waiting_calls
from ._initiator import Initiator, commit
from ._io import Asyncio
from ._lazy_channel import LazyChannel
from ._opening import check_opening
from ._outcome import Outcome
from ._reply import Reply
from ._scope import Scope
from ._stand_in import stand_in
from ._tracing import trace_headers

CONTEXT_HEADER = "synod-context-bin"
"""Remove this from a request. A service to which a view passed it on would join too, and its vote would be lost."""

REQUEST_HEADERS = (CONTEXT_HEADER, "traceparent", "tracestate")
"""The headers that `IncomingRequest` needs."""

Mode = Literal["required", "optional", "read_only"]


@dataclass(frozen=True)
class JoinOptions:
    mode: Mode = "required"
    stale_reads: bool = False

    def __post_init__(self) -> None:
        if self.mode not in get_args(Mode):
            raise UsageError(f"`mode` is {self.mode!r}, but must be one of {get_args(Mode)}")
        if self.stale_reads and self.mode != "read_only":
            raise UsageError(f"`stale_reads` needs the mode 'read_only', not {self.mode!r}")


@dataclass
class Verdict:
    """What a middleware must do to the response: `merge` its headers, or send the `problem` if there is an `error`."""

    headers: list[tuple[str, str]]
    error: SynodError | None
    is_for_transaction: bool = False
    """Whether the response goes to a transaction's caller. Any other client may be a stranger."""

    @staticmethod
    def for_exception(exception: BaseException | None) -> Verdict:
        """Return the verdict on an exception that the application has not handled.

        It has an `error` if the exception is or wraps one of Synod's, with a status other than the framework's 500.
        """
        error = unwrap(exception)
        return Verdict([], error if error and error.status != 500 else None)

    def problem(self) -> tuple[HTTPStatus, list[tuple[str, str]], bytes]:
        """Return the status, headers and body of the error. Call this once.

        A transaction's caller gets a problem detail (RFC 9457). Other clients get only a reference to the log,
        unless the status is 400: that error describes only their own request, such as a missing header.
        """
        status = HTTPStatus(self.error.status if self.error else 500)
        detail = str(self.error or "the view raised an exception")
        if self.is_for_transaction or status == HTTPStatus.BAD_REQUEST:
            content_type = "application/problem+json"
            body = json.dumps({"title": status.phrase, "status": status, "detail": detail}).encode()
        else:
            reference = secrets.token_hex(8)
            logger.warning("a request failed with status %d; reference %s: %s", status, reference, detail)
            content_type = "text/plain; charset=utf-8"
            body = f"the request failed; reference {reference}".encode()
        content = [("content-type", content_type), ("content-length", str(len(body)))]
        return status, content + self.headers, body

    def merge(self, headers: list[tuple[str, str]]) -> list[tuple[str, str]]:
        own = {name.lower() for name, _ in self.headers}
        return [(name, value) for name, value in headers if name.lower() not in own] + self.headers


class RouteList:
    """The routes that join, such as `POST /reservations/{item}`. A placeholder matches one segment of the path."""

    def __init__(self, routes: Iterable[str]) -> None:
        self._patterns: dict[str, re.Pattern[str]] = {}
        for route in routes:
            if not re.fullmatch(r"[A-Z]+ /\S*", route):
                raise UsageError(f"`joins` takes a list of routes such as 'POST /reservations/{{item}}', not {route!r}")
            literals = re.split(r"\{\w+\}", route)
            self._patterns[route] = re.compile("[^/]+".join(map(re.escape, literals)))

    def matches(self, method: str, path: str) -> bool:
        return self.find(method, path) is not None

    def find(self, method: str, path: str) -> str | None:
        """Return the first route that matches a request, as it is listed."""
        return next((route for route, pattern in self._patterns.items() if pattern.fullmatch(f"{method} {path}")), None)


class IncomingRequest:
    """Any request to the application, as its middleware sees it.

    If the request `carries_transaction` and its route does not join, respond with the `rejection`. Otherwise call the
    application in `activate`. If the request then `is_pending`, hold the response until `finish` has returned.
    If it is not, pass an unhandled exception to `Verdict.for_exception`.

    `sees_marks` is false if the middleware relies on a list of routes. The list may be wrong, so the request cannot
    use a registered pool until its view has joined. `allows_async` is false if `finish` is not awaited in the event
    loop of an async view.
    """

    def __init__(
        self, method: str, path: str, headers: Mapping[str, str], *, sees_marks: bool, allows_async: bool
    ) -> None:
        self.route: str | None = None
        """Names the route to operators, as in `POST /stock/{sku}`. Set it once the pattern is known.

        The default is the view's name. Never use the request's own path, which may contain personal data.
        """
        self.on_response: Callable[[IncomingRequest, Any], Any] | None = None
        """Gets this request and the result of its view that joins, and returns what to use instead."""
        self.carries_transaction = CONTEXT_HEADER in headers
        self.is_pending = False
        self.has_voted = False
        self._method = method
        self._path = path
        self._headers = headers
        self._sees_marks = sees_marks
        self._allows_async = allows_async
        self._scope: Scope | None = None
        self._error: Exception | None = None
        self._is_read_only = False
        # In test mode, a route that requires a transaction runs without one.
        self._requires_transaction = False
        # Whether the view has raised or is rollback-only. A 2xx response then does not claim that the work succeeded.
        self._has_refused = False
        # The view's context variables, for its after-commit hooks.
        self._view_context = contextvars.Context()
        self._outcome: Future[Outcome] | None = None
        # Whether a background task or thread waits for the outcome of the caller's transaction.
        self._is_waiting = False

    @property
    def scope_use_count(self) -> int:
        """A number that grows whenever the view's code asks for its scope, as `enlist` does."""
        return self._scope.use_count if self._scope else 0

    @property
    def is_blocking(self) -> bool:
        """Whether `finish` blocks, and so must be passed to `run_blocking` outside the event loop."""
        return self._scope is not None and not self._scope.is_async

    def is_success(self, status: int) -> bool:
        """A browser takes the redirect after its POST for a success, but a transaction's caller does not."""
        return 200 <= status < (300 if self.carries_transaction or self._requires_transaction else 400)

    def rejection(self) -> Verdict:
        remedy = "mark the route's view with `@client.join`"
        if not self._sees_marks:
            remedy += " and list the route in the middleware's `joins`"
        error = UsageError(
            f"the request carries a transaction, but its route does not join; {remedy}, "
            "or call it outside the transaction; see "
            "https://synod.example/blob/main/coordinator/docs/develop/python/mistakes.md#calling-a-view-that-does-not-join"
        )
        error.status = 400
        logger.debug("rejecting %s %s: %s", self._method, self._path, error)
        return Verdict([], error)

    def after_response(self, work: Hook) -> Hook:
        """Make work that the framework would run after the response depend on the commit. Call this before `finish`.

        The framework must run the result instead. If the view is part of its caller's transaction, that does nothing,
        and `work` is an after-commit hook. It then must not suspend if the request `is_blocking`.
        """
        scope = self._scope
        if scope is None or not self.is_pending:
            return work
        if scope.kind == "callee":
            scope.add_hook(work)

        async def run_if_committed() -> None:
            if scope.progress.outcome == "committed":
                await work()

        return run_if_committed

    def watch_outcome(self, *, until: Future[None]) -> Future[Outcome]:
        """Return the future outcome of the view's work, for work that must follow an abort too. Call this once.

        After a commit, `wait_for_hooks` also waits `until` that work has finished.
        """
        scope = self._scope
        if scope is None:
            raise UsageError("`watch_outcome` needs a view that has joined")
        outcome = self._outcome = Future()
        # This keeps a waiter from cancelling it.
        outcome.set_running_or_notify_cancel()

        async def report_commit() -> None:
            self._report_outcome("committed")
            await scope.agent.runtime.wait(until, SHUTDOWN_TIMEOUT)

        scope.add_hook(report_commit)
        return outcome

    def _report_outcome(self, outcome: Outcome) -> None:
        if self._outcome and not self._outcome.done():
            self._outcome.set_result(outcome)

    @contextlib.contextmanager
    def activate(self) -> Iterator[None]:
        """Let a view join during the block. If the block ends without `finish`, the call fails."""
        # A server may start a request in the context of an earlier one on the same connection.
        own_transactions = tuple(each for each in enclosing_transactions.get() if each.is_own)
        try:
            with outside(), setting(incoming, self), setting(enclosing_transactions, own_transactions):
                yield
        finally:
            if self.is_pending and self._scope:
                self._scope.channel.close()
                waiting_calls.discard(self._scope)
            if self._scope and self._scope.kind == "initiator":
                self._scope.progress.finish()
            if self._scope and not self._is_waiting:
                self._report_outcome(self._scope.progress.outcome or "aborted")

    async def finish(self, status: int, error: Exception | None = None) -> Verdict:
        """Vote, given the status of the application's response, and its exception if it has raised one."""
        verdict = await self._finish(status, error)
        # In test mode, a call carries no header.
        verdict.is_for_transaction = self.carries_transaction or (self._requires_transaction and stand_in() is not None)
        return verdict

    async def _finish(self, status: int, error: Exception | None) -> Verdict:
        self.is_pending = False
        self.has_voted = True
        self._has_refused |= error is not None
        if self._error is not None:
            error = self._error
        scope = self._scope
        if scope is None:
            return Verdict([], error if isinstance(error, SynodError) else None)
        if error is None and not self.is_success(status):
            error = SynodError(f"status {status}")
        if error is None and scope.kind == "callee" and scope.hooks:
            try:
                # The framework may have added the first hook after the prepare.
                waiting_calls.add(scope)
            except RetryableError as rejection:
                error = rejection
        if error is not None and status in (502, 503):
            error = RetryableError(quote(error, scope.database_failures))
        try:
            if error is None and scope.kind == "initiator":
                await commit(scope)
                return Verdict([], None)
            reply = await self._end(scope, error)
        except SynodError as failure:
            if scope.ran_step:
                after_step(failure)
            return Verdict([], failure)
        return self._verdict(scope, reply, status, error)

    async def _end(self, scope: Scope, error: Exception | None) -> Reply:
        """Send `end`, and begin to wait for the outcome if the scope has hooks."""
        try:
            reply = await scope.end(error)
            scope.settle(aborted=reply.error is not None)
            may_commit = not reply.error and (self._is_read_only or reply.ticket)
            if scope.hooks and may_commit:
                run_hooks = functools.partial(run_hooks_after_commit, scope, reply, self._report_outcome)
                self._view_context.run(scope.agent.runtime.run_in_background, run_hooks)
                self._is_waiting = True
            return reply
        except AgentLostError:
            scope.settle(aborted=True)
            raise
        finally:
            if not self._is_waiting:
                waiting_calls.discard(scope)

    def _verdict(self, scope: Scope, ending: Reply, status: int, error: Exception | None) -> Verdict:
        headers = list(ending.headers.items())
        claims_success = self.is_success(status) and not self._has_refused
        if claims_success or replaces_response(ending, status):
            return Verdict(headers, from_reply(ending) if ending.error else None)
        if error is not None and scope.ran_step:
            after_step(error)
        return Verdict(headers, Verdict.for_exception(error).error if status == 500 else None)

    def _check_local_statement(self) -> None:
        """Reject a statement that would commit on its own, or read the rows as they were before the view."""
        may_have_written = self._scope is not None and not self._is_read_only
        if self.has_voted or not (self.carries_transaction or may_have_written):
            return
        may_not_join = not self._sees_marks and not self.is_pending
        is_prepared = self.is_pending and self._error is None
        if may_not_join or is_prepared:
            self._error = UsageError(
                "a request that is in a transaction used a registered pool in code that does not join; enlist it in "
                "a view that is marked with `@client.join`, or use `with synod.outside():` for independent work"
            )
            raise self._error

    async def _join[T](
        self, agent: Agent, options: JoinOptions, view: Callable[[], Awaitable[T]], arguments: Sequence[object]
    ) -> T:
        if isinstance(agent.runtime, Asyncio) and not self._allows_async:
            raise UsageError("an async view can join only under an ASGI middleware")
        self.is_pending = True
        self._is_read_only = options.mode == "read_only"
        self._requires_transaction = options.mode == "required"
        try:
            scope = self._scope = await self._open_scope(agent, options)
            scope.is_route = True
            scope.arguments = arguments
            if self._error is not None:
                scope.prevent_commit(self._error)
            # A middleware with a timeout may respond while the view is running. That must not count as success.
            self._error = SynodError("the view has not finished")
            async with scope.activate():
                response = await view()
            if self.on_response:
                response = self.on_response(self, response)
        except Exception as error:
            self._error = error
            self._has_refused = True
            raise
        scope.is_rollback_only |= scope.has_rollback_only_branch
        self._has_refused = scope.is_rollback_only
        self._view_context = contextvars.copy_context()
        try:
            await scope.prepare()
            self._error = None
        except Exception as error:
            # The view may have handled a database error and be reporting it. `finish` replaces only a success.
            self._error = error
        return response

    async def _open_scope(self, agent: Agent, options: JoinOptions) -> Scope:
        headers = {**self._headers, **trace_headers()}
        fields: dict[str, Any] = {"mode": options.mode, "stale_reads": options.stale_reads}
        if not self.carries_transaction and options.mode == "read_only" and not stand_in():
            await check_opening(agent.runtime)
            lazy = LazyChannel(agent, route=self.route, headers=headers, **fields)
            return Scope(agent, lazy, "initiator", lazy.opening)
        if not self.carries_transaction and (options.mode != "required" or stand_in()):
            return await Initiator(agent).begin(headers, **fields)
        await check_opening(agent.runtime)
        channel, opening = await agent.open(
            "join", TIMEOUT, method=self._method, route=self.route, headers=headers, **fields
        )
        return Scope(agent, channel, "callee", opening)


async def join[T](
    agent: Agent, options: JoinOptions, view: Callable[[], Awaitable[T]], name: str, arguments: Sequence[object]
) -> T:
    outer = ambient_scope()
    if outer and outer.is_route:
        async with require(is_async=isinstance(agent.runtime, Asyncio)).nest():
            return await view()
    request = incoming.get()
    if outer or request is None or request.is_pending or request.has_voted:
        raise UsageError(
            "`join` marks one view per request, which must be under a SynodMiddleware; "
            "mark other functions with `transactional`"
        )
    request.route = request.route or name
    return await request._join(agent, options, view, arguments)
