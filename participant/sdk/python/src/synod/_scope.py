"""One attempt of a transaction, one incoming call, or one run of a handler."""

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NoReturn

from ._agent import TIMEOUT, Agent, AgentLostError, Channel, Reply, to_milliseconds
from ._context import Membership, is_managing_branch, membership, setting, suspended
from ._database import Branch, Database, Hook, outside, registered_databases
from ._errors import DeadlineExceededError, UsageError, describe, from_reply
from ._io import Asyncio
from ._slots import Slot, Slots

logger = logging.getLogger("synod")

# After the deadline, the agent may still wait 15 s for an outcome.
END_GRACE = 20.0

Kind = Literal["initiator", "callee", "consumer", "step", "barrier"]
Connect = Callable[[float], Awaitable[Branch]]


@dataclass
class _Enlistment:
    branch: Branch
    slot: Slot | None
    end_script: list[str] = field(default_factory=list)

    async def run(self, script: list[str]) -> None:
        with setting(is_managing_branch, True):
            try:
                for sql in script:
                    await self.branch.run(sql)
            except BaseException:
                self.branch.must_destroy = True
                raise

    async def close(self, *, failed: bool) -> None:
        try:
            with setting(is_managing_branch, True):
                await self.branch.close(failed=failed)
        finally:
            if self.slot:
                self.slot.release()


class Scope:
    def __init__(
        self, agent: Agent, channel: Channel, kind: Kind, opening: Reply, *, handler_database: str | None = None
    ) -> None:
        self.agent = agent
        self.channel = channel
        self.kind = kind
        self.gtid: str = opening.get("gtid", "")
        self.is_async = isinstance(agent.runtime, Asyncio)
        self.thread = threading.current_thread()
        self.is_open = True
        self.is_visible = False
        # Whether a step may have run. Until the reply to `end` says otherwise, each call counts as one.
        self.ran_step = False
        # The arguments of the decorated function, if there is one.
        self.arguments: Sequence[object] = ()
        self.is_retry = False
        # The ORM objects that a retry has created, by id. Holding them keeps the ids from being reused.
        self.created_objects: dict[int, object] = {}
        # A ticket for each piece of work that was passed to `share` and has not finished.
        self.shared_work: set[object] = set()
        self.share_count = 0
        # The scopes in whose `outside` this one has begun, possibly in another task.
        self._ancestors: weakref.WeakSet[Scope] = weakref.WeakSet()
        if parent := suspended.get():
            self._ancestors.update([parent.scope, *parent.scope._ancestors])
        self._handler_database = handler_database
        self._deadline: float = time.monotonic() + opening["timeout_ms"] / 1000
        # The first error that prevents the commit even if the work returns normally.
        self._failure: BaseException | None = None
        # Describes why a branch could not begin. The work may wrap or replace that error.
        self._enlist_failure: dict[str, Any] | None = None
        self._enlisted: dict[Database[Any], _Enlistment] = {}
        self._prepared: list[Branch] = []
        self._hooks: list[Hook] = []
        self._request_lock = agent.runtime.new_lock()
        self._enlist_lock = agent.runtime.new_lock()

    @property
    def remaining(self) -> float:
        return max(self._deadline - time.monotonic(), 0.001)

    @property
    def is_expired(self) -> bool:
        return time.monotonic() >= self._deadline

    @property
    def has_branches(self) -> bool:
        return bool(self._enlisted)

    def has_branch_in(self, database: Database[Any]) -> bool:
        return database in self._enlisted

    def prevent_commit(self, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error

    def reject(self, message: str) -> NoReturn:
        error = UsageError(message)
        self.prevent_commit(error)
        raise error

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
        self.share_count += 1
        return ticket

    async def request(self, op: str, /, **fields: Any) -> Reply:
        async with self._request_lock:
            self.check_open()
            return await self.channel.request(op, self.remaining + TIMEOUT, **fields)

    async def enlist(self, database: Database[Any], slots: Slots | None, connect: Connect) -> Branch:
        async with self._enlist_lock:
            self.check_open()
            if database not in self._enlisted:
                try:
                    with self._reporting_stall():
                        slot = await self._acquire_slot(slots)
                        with self._recording_enlist_failure():
                            await self._begin(database, await self._connect(slot, connect))
                except BaseException as error:
                    self.prevent_commit(error)
                    raise
            return self._enlisted[database].branch

    @contextlib.contextmanager
    def _reporting_stall(self) -> Iterator[None]:
        """Give a message back to the agent if its branch has not begun by the deadline.

        A pool or driver may wait for much longer, and the agent would count that as a timeout of the handler.
        """
        if self.kind != "consumer":
            yield
            return
        error = {"message": "no connection was ready", "enlist_timeout_ms": to_milliseconds(self.remaining)}

        async def report() -> None:
            async with self._request_lock:
                if not self.is_open:
                    return
                with contextlib.suppress(AgentLostError):
                    await self.channel.exchange("end", TIMEOUT, error=error)
                # The worker subscribes again once the handler has returned.
                self.channel.stream.close()

        cancel = self.agent.runtime.schedule(self.remaining, report)
        try:
            yield
        except BaseException:
            if self.is_expired:
                self._enlist_failure = error
            raise
        finally:
            cancel()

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

    async def _acquire_slot(self, slots: Slots | None) -> Slot | None:
        depth = sum(ancestor.has_branches for ancestor in self._ancestors)
        try:
            return await slots.acquire(self.agent.runtime, depth, self.remaining) if slots else None
        except TimeoutError:
            message = "the deadline expired while other branches held the pool's connections"
            raise DeadlineExceededError(message) from None

    async def _connect(self, slot: Slot | None, connect: Connect) -> _Enlistment:
        try:
            with setting(is_managing_branch, True):
                return _Enlistment(await connect(self.remaining), slot)
        except BaseException:
            if slot:
                slot.release()
            raise

    async def _begin(self, database: Database[Any], enlistment: _Enlistment) -> None:
        try:
            scripts = await self.request("branch", database=database.name)
            if scripts["engine"] != enlistment.branch.engine:
                raise UsageError(f"the connection is to {enlistment.branch.engine}, the agent's to {scripts['engine']}")
            await enlistment.run(scripts["begin"])
            self.check_open()
        except BaseException:
            await self.agent.runtime.clean_up(_roll_back_quietly([enlistment]))
            raise
        enlistment.end_script = scripts["end"]
        self._enlisted[database] = enlistment

    @contextlib.asynccontextmanager
    async def activate(self) -> AsyncIterator[None]:
        """Run the application's work. If that fails, roll its branches back."""
        try:
            with setting(membership, Membership(self)):
                async with self.agent.runtime.limit(self.remaining):
                    yield
        except BaseException as error:
            await self._roll_back()
            if isinstance(error, TimeoutError) and self.is_expired:
                raise DeadlineExceededError("the deadline expired before the work finished") from error
            raise

    @contextlib.asynccontextmanager
    async def nest(self) -> AsyncIterator[None]:
        """Run a transactional function as a part of this scope. It cannot fail separately."""
        try:
            yield
            # The caller may read generated values from the function's result, as it could after a commit.
            if self._failure is None and not self.shared_work:
                await self._flush()
        except BaseException as error:
            self.prevent_commit(error)
            raise

    async def prepare(self, *, output: str | None = None) -> None:
        """Run each branch's end script, or roll all back. `output` is the result of a barrier's try."""
        try:
            async with self.activate():
                await self._finish_work(output)
                for database, enlistment in list(self._enlisted.items()):
                    await enlistment.run(enlistment.end_script)
                    del self._enlisted[database]
                    self._prepared.append(enlistment.branch)
                    await enlistment.close(failed=False)
        except BaseException:
            self.settle(aborted=True)
            raise

    async def _finish_work(self, output: str | None) -> None:
        self.check_open()
        self._check_success()
        for database in registered_databases():
            database.check_work(self.arguments)
        if self.kind in ("consumer", "barrier") and not self._enlisted:
            self._enlist_handler()
        await self._flush()
        # An ORM's last listeners may still enlist another database, make a call, or fail the scope.
        finished_count = 0
        while finished_count < len(self._enlisted):
            self._hooks += await list(self._enlisted.values())[finished_count].branch.finish()
            finished_count += 1
        if output is not None:
            for enlistment in self._enlisted.values():
                enlistment.end_script = (await self.request("output", output=output))["end"]
        self.is_open = False
        self._check_success()
        if self._hooks and self.kind == "callee":
            raise UsageError(
                "a called service responds before the outcome, so it cannot run after-commit hooks; "
                "publish a message instead"
            )

    def _check_success(self) -> None:
        # Shared work records its failure before it returns its ticket, so the order of these checks matters.
        if self.shared_work:
            raise UsageError("work that was passed to `share` is still running; wait for it before the scope ends")
        if self._failure is not None:
            raise UsageError(f"an earlier error was ignored: {describe(self._failure)['message']}") from self._failure
        if any(enlistment.branch.has_open_savepoint for enlistment in self._enlisted.values()):
            raise UsageError("a local transaction was left open; commit it or roll it back before the scope ends")

    def _enlist_handler(self) -> None:
        for database in registered_databases():
            # A name is optional only if the agent has a single database.
            is_handlers_database = self._handler_database is None or database.name in (None, self._handler_database)
            if is_handlers_database and database.is_async == self.is_async:
                database.enlist_implicitly()
            if self._enlisted:
                return
        raise UsageError("a handler must enlist its database, which records it, even if it writes nothing")

    async def _flush(self) -> None:
        for enlistment in list(self._enlisted.values()):
            await enlistment.branch.flush()

    def settle(self, *, aborted: bool) -> None:
        """Update the ORM's objects. Errors are only logged, because the caller would take them for the outcome."""
        while self._prepared:
            try:
                self._prepared.pop().settle(aborted=aborted)
            except Exception:
                logger.exception("cannot update the ORM's objects after the transaction")

    async def after_commit(self) -> None:
        """Update the ORM's objects, and run the hooks. Their errors are only logged too."""
        self.settle(aborted=False)
        for hook in self._hooks:
            try:
                with setting(membership, Membership(self)), outside():
                    await hook()
            except Exception:
                logger.exception("an after-commit hook failed")

    async def end(self, error: BaseException | None = None) -> Reply:
        """Report the result to the agent, and return its reply, which may be an error."""
        self.is_open = False
        timeout = self.remaining + END_GRACE if error is None else TIMEOUT * 2
        described = None if error is None else self._enlist_failure or describe(error)
        try:
            async with self._request_lock:
                reply = await self.channel.exchange("end", timeout, error=described)
        except BaseException:
            self.channel.stream.close()
            raise
        self.ran_step = reply.get("ran_step", self.ran_step)
        if self.kind not in ("consumer", "step"):
            self.agent.release(self.channel)
        return reply

    async def fail(self, error: BaseException) -> BaseException:
        """End the scope with an error, and return the one to raise."""
        if not isinstance(error, Exception):
            # The agent aborts, and a cancelled task need not wait for that.
            self.channel.stream.close()
            return error
        try:
            return choose_error(await self.end(error), error)
        except AgentLostError:
            return error

    async def _roll_back(self) -> None:
        self.is_open = False
        enlistments = list(self._enlisted.values())
        self._enlisted.clear()
        await self.agent.runtime.clean_up(_roll_back_quietly(enlistments))


async def _roll_back_quietly(enlistments: list[_Enlistment]) -> None:
    for enlistment in enlistments:
        try:
            await enlistment.close(failed=True)
        except Exception:
            logger.debug("cannot roll back; the agent will", exc_info=True)


def choose_error(reply: Reply, error: BaseException) -> BaseException:
    """Keep the application's own error, unless the agent knows more about it."""
    if reply.get("error") != "retry" and "reason" not in reply:
        return error
    explained = from_reply(reply)
    explained.__cause__ = error
    return explained
