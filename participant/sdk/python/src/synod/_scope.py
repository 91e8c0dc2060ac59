"""One attempt of a transaction, one incoming call, or one run of a handler."""

import contextlib
import math
import threading
import time
import weakref
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, Literal, NoReturn

from ._agent import TIMEOUT, Agent, AgentLostError, ScopeChannel, to_milliseconds
from ._context import Membership, membership, setting, suspended
from ._database import Branch, Database, Hook, outside
from ._ending import choose_error
from ._enlistment import Enlistment, logger
from ._errors import (
    AbortedError,
    DatabaseFailure,
    DeadlineExceededError,
    RetryableError,
    UsageError,
    describe,
    not_in_transaction,
    quote,
)
from ._guard import registered_databases
from ._hooks import waiting_calls
from ._io import Asyncio
from ._lazy_channel import LazyChannel
from ._outcome import Progress
from ._pool_wait import Connect, PoolWait
from ._reply import Reply, Scripts
from ._savepoints import Effect, SavepointLog
from ._slots import Slot, Slots

# After the deadline, the agent may still wait 15 s for an outcome.
END_GRACE = 20.0
# After the outcome, an initiator's agent may wait this long for the commits of all branches.
VISIBILITY_WAIT = 10.0
# How long the scripts in the reply that opens a scope can be used, since their timeouts are relative.
OFFER_LIFETIME = 1.0
# A loop may catch any number of errors, and the application is likely to report one of the last.
MAX_DATABASE_FAILURES = 32

Kind = Literal["initiator", "callee", "consumer", "step", "barrier"]


class Scope:
    def __init__(
        self,
        agent: Agent,
        channel: ScopeChannel,
        kind: Kind,
        opening: Reply,
        *,
        handler_database: str | None = None,
        is_job: bool = False,
    ) -> None:
        self.agent = agent
        self.channel = channel
        self.kind = kind
        # An initiator replaces this with that of all its attempts. No other scope learns an outcome.
        self.progress = Progress(opening.gtid)
        self.is_async = isinstance(agent.runtime, Asyncio)
        self.thread = threading.current_thread()
        self.is_open = True
        # Whether the scope has ended without a known abort. A callee has then voted to commit.
        self.has_succeeded = False
        self.began_at = time.time()
        # Limits the wait for a connection. A consumer has none, and waits until its deadline.
        self.lock_timeout: float = (opening.lock_timeout_ms or math.inf) / 1000
        # Whether the scope's transaction may hold a lock or a slot.
        self.may_block_others = kind == "callee"
        # Whether a step may have run. Until the reply to `end` says otherwise, each call counts as one.
        self.ran_step = False
        # The arguments of the decorated function, if there is one.
        self.arguments: Sequence[object] = ()
        self.is_retry = False
        # Whether a view with `join` has opened this scope. It is an initiator if the request carries no transaction.
        self.is_route = False
        self.is_rollback_only = False
        # How often code has asked for the scope, as `enlist` and `Transaction.current` do.
        self.use_count = 0
        self.savepoints = SavepointLog(self.prevent_commit)
        self._hooks: list[tuple[Hook, Effect]] = []
        self.database_failures: list[DatabaseFailure] = []
        self.deferred_operations: dict[Database[Any], list[Any]] = {}
        # The ORM objects that a retry has created, by id. Holding them keeps the ids from being reused.
        self.created_objects: dict[int, object] = {}
        # A ticket for each piece of work that was passed to `share` and has not finished.
        self.shared_work: set[object] = set()
        # The scopes in whose `outside` this one has begun, possibly in another task.
        self._ancestors: weakref.WeakSet[Scope] = weakref.WeakSet()
        if parent := suspended.get():
            self._ancestors.update([parent.scope, *parent.scope._ancestors])
        self._handler_database = handler_database
        self.opened_at = time.monotonic()
        self._deadline: float = self.opened_at + opening.timeout_ms / 1000
        # Whether the channel is a worker's, which keeps it after the scope.
        self._is_job = is_job
        self._owns_channel = True
        self._offers = opening.branches
        # The databases in which a branch would overlap with an earlier one.
        self._rejected = opening.rejected
        self._key: str | None = None
        # The field `branches` of `call` and `end`. It has each database whose scripts were taken, even if they failed.
        self._branch_reports: dict[str, dict[str, Any]] = {}
        # The first error that prevents the commit even if the work returns normally.
        self._failure: BaseException | None = None
        # Describes why a branch could not begin. The work may wrap or replace that error.
        self._enlist_failure: dict[str, Any] | None = None
        # The error to report if a job's deadline passes now, because it is waiting for a connection.
        self._stall: dict[str, Any] | None = None
        # The branches that hold a connection.
        self._enlisted: dict[Database[Any], Enlistment] = {}
        self._unsettled: list[Enlistment] = []
        # Also held while scripts are taken, so that each branch is either before or after each call and the key.
        self._request_lock = agent.runtime.new_lock()
        # Also held during a request for a lock, which `_is_locking` then shows.
        self._enlist_lock = agent.runtime.new_lock()
        self._is_locking = False

    @property
    def remaining(self) -> float:
        return max(self._deadline - time.monotonic(), 0.001)

    @property
    def is_expired(self) -> bool:
        return time.monotonic() >= self._deadline

    @property
    def is_requesting(self) -> bool:
        return self._request_lock.locked()

    @property
    def is_waiting_for_connection(self) -> bool:
        return self._stall is not None

    @property
    def has_rollback_only_branch(self) -> bool:
        return any(enlistment.branch.is_rollback_only for enlistment in self._enlisted.values())

    @property
    def hooks(self) -> list[Hook]:
        """The after-commit hooks that no savepoint's rollback has dropped."""
        return [hook for hook, effect in self._hooks if not effect.is_abandoned]

    def add_hook(self, hook: Hook) -> None:
        self._hooks.append((hook, self.savepoints.record("hooks")))

    def has_branch_in(self, database: Database[Any]) -> bool:
        return database in self._enlisted

    def on_driver_error(self, error: BaseException) -> None:
        if failure := DatabaseFailure.of(error):
            self.database_failures = [*self.database_failures, failure][-MAX_DATABASE_FAILURES:]

    def prevent_commit(self, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error

    def reject(self, message: str) -> NoReturn:
        error = UsageError(message)
        self.prevent_commit(error)
        raise error

    def require_transaction(self, action: str) -> None:
        if self.kind not in ("initiator", "callee"):
            self.reject(not_in_transaction(action))

    def check_open(self) -> None:
        if not self.is_open:
            raise UsageError(
                "the transaction has ended, so nothing more can be enlisted in it; finish this work before it ends, "
                "or start independent work in `with synod.outside():`"
            )

    def check_caller(self) -> None:
        """Raise unless the scope is open, and the running task or thread is part of it."""
        self.check_open()
        member = membership.get()
        if member is None or member.scope is not self:
            self.reject(
                "an enlisted handle was used outside its scope; in `outside` or a step's try, take another "
                "connection from the pool, and pass work for another thread through `synod.share`"
            )
        if not member.includes_caller():
            self.reject(
                "a task or thread that has only inherited a transaction's context tried to use it; pass its work "
                "through `synod.share` to enlist it, or start independent work in `with synod.outside():`"
            )

    def add_shared_work(self) -> object:
        ticket = object()
        self.shared_work.add(ticket)
        return ticket

    async def request(self, op: str, /, **fields: Any) -> Reply:
        async with self._request_lock:
            return await self._send(op, **fields)

    async def _send(self, op: str, /, **fields: Any) -> Reply:
        self.check_open()
        self.may_block_others |= op in ("call", "try", "lock")
        return await self.channel.request(op, self.remaining + TIMEOUT, **fields)

    async def begin_call(self, method: str, url: str) -> Reply:
        async with self._request_lock:
            # The agent must check each later branch against those of this call.
            self._offers = {}
            reply = await self._send("call", method=method, target=f"{method} {url}", branches=self._branch_reports)
        self.savepoints.record("calls", reply.call)
        return reply

    async def lock(self, name: str) -> int:
        async with self._enlist_lock, self._request_lock:
            self._is_locking = True
            try:
                unused = {each.database for each in self._enlisted.values() if not each.may_have_statements}
                branches = {
                    database: report | {"has_statements": database not in unused}
                    for database, report in self._branch_reports.items()
                }
                return int((await self._send("lock", name=name, branches=branches)).token)
            finally:
                self._is_locking = False

    async def wait_for_lock(self) -> None:
        if self._is_locking:
            async with self._enlist_lock:
                self.check_open()

    async def set_key(self, key: str) -> None:
        async with self._request_lock:
            if key == self._key:
                return
            if self._key is not None:
                self.reject(f"`independent_by` was given {key!r} after {self._key!r}; a scope has only one key")
            if self._branch_reports:
                self.reject(
                    "`independent_by` was called after the scope had begun a branch; call it before `enlist` and "
                    "before the first query, including those of dependencies and decorators"
                )
            reply = await self._send("independent", key=key)
            self._key = key
            self._rejected = reply.rejected

    async def enlist(self, database: Database[Any], slots: Slots | None, connect: Connect) -> Branch:
        async with self._enlist_lock:
            self.check_open()
            if database not in self._enlisted:
                try:
                    # Fail before the wait for a connection, since this transaction's callers may hold all of them.
                    scripts = await self._take_scripts(database) if self._is_rejected(database) else None
                    with self._reporting_stall():
                        wait = PoolWait(self, database.name)
                        slot = await self._acquire_slot(wait, database, slots) if slots else None
                        with self._recording_enlist_failure():
                            await self._begin(database, await self._connect(wait, slot, connect), scripts)
                except BaseException as error:
                    self.prevent_commit(error)
                    raise
            return self._enlisted[database].branch

    @contextlib.contextmanager
    def _reporting_stall(self) -> Iterator[None]:
        """Record that a job is waiting for its database, so that an outage does not count as its handler's timeout."""
        if not self._is_job:
            yield
            return
        self._stall = {"message": "no connection was ready", "enlist_timeout_ms": to_milliseconds(self.remaining)}
        try:
            yield
        except BaseException:
            if self.is_expired:
                self._enlist_failure = self._stall
            raise
        finally:
            self._stall = None

    @contextlib.contextmanager
    def _recording_enlist_failure(self) -> Iterator[None]:
        timeout_ms = to_milliseconds(self.remaining)
        try:
            yield
        except BaseException as error:
            # Before the deadline, a cancellation is the consequence of another error.
            is_cause = isinstance(error, Exception) or self.is_expired
            if is_cause and self.is_open and self._failure is None:
                self._enlist_failure = describe(error) | {"enlist_timeout_ms": timeout_ms}
                # asyncpg passes on the socket's errors.
                if isinstance(error, OSError):
                    self._enlist_failure["retryable"] = True
            raise

    async def _acquire_slot(self, wait: PoolWait, database: Database[Any], slots: Slots) -> Slot:
        depth = sum(ancestor.has_branch_in(database) for ancestor in self._ancestors)
        try:
            return await wait.acquire_slot(slots, depth)
        except RetryableError as error:
            if self._failure is None:
                self._enlist_failure = describe(error)
            raise

    async def _connect(self, wait: PoolWait, slot: Slot | None, connect: Connect) -> Enlistment:
        try:
            return Enlistment(await wait.check_out(connect), slot)
        except BaseException:
            if slot:
                slot.release()
            raise

    async def _begin(self, database: Database[Any], enlistment: Enlistment, scripts: Scripts | None) -> None:
        try:
            scripts = scripts or await self._take_scripts(database, enlistment.branch.engine)
            enlistment.database = scripts.database
            enlistment.branch._database = database
            if scripts.engine != enlistment.branch.engine:
                raise UsageError(f"the connection is to {enlistment.branch.engine}, the agent's to {scripts.engine}")
            await enlistment.begin(scripts)
            self.check_open()
        except BaseException:
            await self.agent.runtime.clean_up(enlistment.close())
            raise
        self._enlisted[database] = enlistment

    async def _take_scripts(self, database: Database[Any], engine: str | None = None) -> Scripts:
        # Anything but the agent must be told the engine.
        fields = {"engine": engine} if isinstance(self.channel, LazyChannel) else {}
        async with self._request_lock:
            scripts = (
                self._offer_for(database) or (await self._send("branch", database=database.name, **fields)).scripts
            )
            if scripts is None:
                raise AgentLostError("the agent's reply to `branch` has no scripts")
            self.check_open()
            self._record_branch(scripts.database)
            return scripts

    def _is_rejected(self, database: Database[Any]) -> bool:
        return bool(self._rejected) if database.name is None else database.name in self._rejected

    def _offer_for(self, database: Database[Any]) -> Scripts | None:
        if self._is_rejected(database) or time.monotonic() - self.opened_at > OFFER_LIFETIME:
            return None
        if database.name is not None:
            return self._offers.get(database.name)
        return next(iter(self._offers.values())) if len(self._offers) == 1 else None

    def _record_branch(self, name: str) -> None:
        if name in self._branch_reports:
            raise UsageError(
                f"this scope has enlisted another pool for the database `{name}`; use that one, "
                "or register this pool with the name of its own database"
            )
        self.may_block_others = True
        self._branch_reports[name] = {"start_us": round((time.monotonic() - self.opened_at) * 1_000_000)}

    @contextlib.asynccontextmanager
    async def activate(self) -> AsyncIterator[None]:
        """Run the application's work. If that fails, roll its branches back."""
        try:
            with setting(membership, Membership(self)):
                async with self.agent.runtime.limit(self.remaining):
                    yield
        except BaseException as error:
            await self.close_branches()
            if isinstance(error, TimeoutError) and self.is_expired:
                raise DeadlineExceededError("the deadline expired before the work finished") from error
            raise

    @contextlib.asynccontextmanager
    async def nest(self) -> AsyncIterator[None]:
        """Run a transactional function as a part of this scope. It cannot fail separately."""
        try:
            yield
            # The caller may read generated values from the function's result, as it could after a commit.
            if self._failure is None and not self.is_rollback_only and not self.shared_work:
                await self._flush()
        except BaseException as error:
            self.prevent_commit(error)
            raise

    async def prepare(self, *, output: str | None = None) -> None:
        """Run each branch's end script, or roll all back. `output` is the result of a barrier's try."""
        try:
            async with self.activate():
                await self._finish_work(output)
                self._unsettled = list(self._enlisted.values())
                await self.agent.runtime.run_each(self._end_branch, self._unsettled)
            await self.close_branches()
            await self.channel.after_prepare(self.savepoints.undone())
        except BaseException:
            self.settle(aborted=True)
            raise

    async def _end_branch(self, enlistment: Enlistment) -> None:
        await enlistment.end()
        if enlistment.receipt:
            self._branch_reports[enlistment.database]["receipt"] = enlistment.receipt

    async def _finish_work(self, output: str | None) -> None:
        self.check_open()
        self._check_success()
        for database in registered_databases():
            database.check_work(self.arguments)
        self.enlist_recorder()
        if self.kind in ("consumer", "barrier") and not self._enlisted:
            raise UsageError("a handler must enlist its database, which records it, even if it writes nothing")
        await self._flush()
        # An ORM's last listeners may still enlist another database, make a call, or fail the scope.
        finished_count = 0
        while finished_count < len(self._enlisted):
            for hook in await list(self._enlisted.values())[finished_count].branch.finish():
                self.add_hook(hook)
            finished_count += 1
        if output is not None:
            for enlistment in self._enlisted.values():
                enlistment.end_script = (await self.request("output", output=output)).end
        self.is_open = False
        self._check_success()
        if self.hooks and self.kind == "callee":
            waiting_calls.add(self)

    def _check_success(self) -> None:
        if self.is_rollback_only:
            raise AbortedError("the work was marked as rollback-only")
        # Shared work records its failure before it returns its ticket, so the order of these checks matters.
        if self.shared_work:
            raise UsageError("work that was passed to `share` is still running; wait for it before the scope ends")
        if self._failure is not None:
            cause = quote(self._failure, self.database_failures)
            raise UsageError(f"an earlier error was ignored: {cause}") from self._failure
        if any(enlistment.branch.has_open_savepoint for enlistment in self._enlisted.values()):
            raise UsageError("a local transaction was left open; commit it or roll it back before the scope ends")

    def enlist_recorder(self) -> None:
        """Enlist the database that records a consumer or barrier, if the handler has not and its library can."""
        if self.kind not in ("consumer", "barrier") or not self.is_open or self._failure is not None:
            return
        for database in registered_databases():
            if self._enlisted:
                return
            # A name is optional only if the agent has a single database.
            is_handlers_database = self._handler_database is None or database.name in (None, self._handler_database)
            if is_handlers_database and database.is_async == self.is_async:
                database.enlist_implicitly()

    async def _flush(self) -> None:
        for enlistment in list(self._enlisted.values()):
            await enlistment.branch.flush()

    def settle(self, *, aborted: bool) -> None:
        """Update the ORM's objects. Errors are only logged, because the caller would take them for the outcome."""
        self.has_succeeded = not aborted
        while self._unsettled:
            enlistment = self._unsettled.pop()
            try:
                if enlistment.has_ended:
                    enlistment.branch.settle(aborted=aborted)
            except Exception:
                logger.exception("cannot update the ORM's objects after the transaction")

    async def after_commit(self) -> None:
        """Update the ORM's objects, and run the hooks. Their errors are only logged too."""
        self.settle(aborted=False)
        await self.run_hooks()

    async def run_hooks(self) -> int:
        """Run the after-commit hooks, and return the number of those that have failed."""
        failure_count = 0
        for hook in self.hooks:
            try:
                with setting(membership, Membership(self)), outside():
                    await hook()
            except Exception:
                logger.exception("an after-commit hook failed")
                failure_count += 1
        return failure_count

    async def end(self, error: BaseException | None = None, *, asks_for_job: bool = False) -> Reply:
        """Report the result to the agent, and return its reply, which may be an error or a worker's next job."""
        self.is_open = False
        timeout = self.remaining + END_GRACE + VISIBILITY_WAIT if error is None else TIMEOUT * 2
        described = None if error is None else self._enlist_failure or describe(error, self.database_failures)
        fields: dict[str, Any] = {"error": described}
        if self.kind in ("initiator", "callee", "consumer"):
            fields["branches"] = self._branch_reports
        if self.kind in ("initiator", "callee") and (undone := self.savepoints.undone()):
            fields["undone"] = undone
        if asks_for_job:
            fields["next"] = True
        if self.kind == "callee" and self.hooks and error is None:
            fields["hooks"] = True
        try:
            async with self._request_lock:
                reply = await self.channel.exchange("end", timeout, **fields)
        except BaseException:
            self.disconnect()
            raise
        if reply.ran_step is not None:
            self.ran_step = reply.ran_step
        self._owns_channel = False
        if not self._is_job:
            self.channel.release(self.agent)
        return reply

    async def abandon(self) -> None:
        """End the scope of a hung handler from another thread or task, and free its connections for other scopes."""
        self.is_open = False
        error = self._stall or {"message": "the handler is still running after its timeout", "timed_out": True}
        async with self._request_lock:
            with contextlib.suppress(AgentLostError):
                await self.channel.exchange("end", TIMEOUT, error=error, branches=self._branch_reports)
            self.channel.close()
        for enlistment in list(self._enlisted.values()):
            await enlistment.abandon()

    def disconnect(self) -> None:
        if self._owns_channel:
            self.channel.close()

    async def fail(self, error: BaseException) -> BaseException:
        """End the scope with an error, and return the one to raise."""
        await self.close_branches()
        self.settle(aborted=True)
        if not isinstance(error, Exception):
            # The agent aborts, and a cancelled task need not wait for that.
            self.disconnect()
            return error
        try:
            return choose_error(await self.end(error), error)
        except AgentLostError:
            return error

    async def close_branches(self) -> None:
        """Give up all connections, and roll back the branches that have not ended."""
        self.is_open = False
        if enlistments := list(self._enlisted.values()):
            self._enlisted.clear()
            await self.agent.runtime.clean_up(_close_all(enlistments))


async def _close_all(enlistments: list[Enlistment]) -> None:
    first, *rest = enlistments
    try:
        await first.close()
    finally:
        if rest:
            await _close_all(rest)
