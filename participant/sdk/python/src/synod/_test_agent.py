"""Answers the requests of the agent protocol from memory, for `TestMode`. Only `synod.testing` imports this."""

import contextlib
import itertools
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, cast

from ._agent import Agent, AgentLostError, Channel
from ._context import ambient_scope, in_scope, is_managing_branch, require, setting
from ._database import Branch, Database, Hook
from ._errors import REPEATED_BY_PROXIES, describe
from ._io import Asyncio, run
from ._publish import PublishOptions, encode_key, encode_message
from ._reply import Fields, Message, Reply, parse_reply
from ._stand_in import Completion
from ._steps import Phase
from ._transaction import VOTES_HEADER

# These are the defaults and limits of the real agent.
DEFAULT_DEADLINE_MS = 30_000
DEFAULT_HANDLER_TIMEOUT_MS = 20_000
LOCK_TIMEOUT_MS = 5_000
MAX_ATTEMPTS_AFTER_STEP = 3
# A serialization failure, a deadlock and a lock timeout in PostgreSQL, and the last two in MySQL.
CONFLICT_CODES = ("40001", "40P01", "55P03", "1213", "1205")

# With this, a route in the same process keeps its caller from committing, even if it responds with 2xx.
ABORT_VOTE = "abort"

# How long a worker's request for a job waits before it gets none.
IDLE_POLL_DELAY = 0.05


@dataclass
class TriedStep:
    agent: Agent
    name: str
    input: str
    id: str = field(default_factory=lambda: uuid.uuid4().hex)
    output: str | None = None
    phase: Phase = "try"


@dataclass
class BarrierRecord:
    phase: Phase
    input: str
    output: str


class MemoryAgent:
    """The state that the channels of one test mode share."""

    def __init__(self, outer: MemoryAgent | None) -> None:
        self.redirections: dict[Database[Any], object] = dict(outer.redirections) if outer else {}
        self.is_stopped = False
        self.messages: dict[str, Message] = {}
        self.due_steps: list[TriedStep] = []
        self.barriers: dict[str, BarrierRecord] = {}
        self.outcomes: dict[str, str] = {}
        # The transactions whose next `resolve` fails, so that the application sees them in doubt.
        self.unresolvable: set[str] = set()
        # For each coming commit that the test has manipulated, its error and whether it commits nevertheless.
        self.faults: list[tuple[str, bool]] = []
        # The calls of open scopes that have no response yet.
        self.running_calls: set[str] = set()
        self.fencing_tokens = itertools.count(1)

    def redirection(self, database: Database[Any]) -> Any:
        return self.redirections.get(database)

    def hold(self, completion: Completion) -> Completion:
        return cast(MemoryChannel, require().channel).hold(completion)

    def record(self, topic: str, body: object, options: PublishOptions) -> Callable[[], None]:
        message = new_message(topic, body, options)
        self.messages[message.id] = message

        def undo() -> None:
            self.messages.pop(message.id, None)

        # A mock reports no rollback.
        if (scope := ambient_scope()) and in_scope():
            cast(MemoryChannel, scope.channel).undo_actions.append(undo)
        return undo

    def is_mock(self, value: object) -> bool:
        from unittest.mock import NonCallableMock

        return isinstance(value, NonCallableMock)

    async def enlist_mock(self) -> None:
        async def connect(timeout: float) -> Branch:
            return _MockBranch("local")

        await require().enlist(_mock_database, None, connect)

    def _connect(self, agent: Agent) -> MemoryChannel:
        return MemoryChannel(self, agent)


def new_message(topic: str, body: object, options: PublishOptions) -> Message:
    data, headers = encode_message(body, options)
    return Message(
        source="test",
        id=uuid.uuid4().hex,
        topic=topic,
        key=(encode_key(options) or "").encode(),
        body=data,
        headers=headers,
        time=datetime.now(UTC),
        attempt=1,
    )


class MemoryChannel(Channel):
    """Serves one scope, or one request outside any. It is its own stream, and is never reused."""

    def __init__(self, memory: MemoryAgent, agent: Agent) -> None:
        super().__init__(self)
        self.undo_actions: list[Callable[[], None]] = []
        self._memory = memory
        self._agent = agent
        self._opening: Fields = {}
        self._gtid: str | None = None
        self._is_callee = False
        self._deadline = float("inf")
        self._completions: list[Completion] = []
        # For each call, try and so on, why it prevents the commit.
        self._failures: dict[str, Fields] = {}
        self._steps: dict[str, TriedStep] = {}
        self._call_targets: dict[str, str] = {}
        self._fencing_tokens: dict[str, int] = {}
        # A failed call has no votes, which would show whether its callee has run a step.
        self._may_have_run_step = False
        self._barrier_output = "null"
        self._decision: Fields | None = None

    @property
    def _is_read_only(self) -> bool:
        return self._opening.get("mode") == "read_only"

    async def exchange(self, op: str, timeout: float, /, **fields: Any) -> Reply:
        return parse_reply(await self.answer(op, fields))

    async def answer(self, op: str, fields: Fields) -> Fields:
        if self._is_lost or self._memory.is_stopped:
            raise AgentLostError("the test mode has ended, or this scope was interrupted")
        if op == "next":
            await self._agent.runtime.sleep(IDLE_POLL_DELAY)
        if op == "end":
            return await self._on_end(fields["error"])
        handler = getattr(self, f"_on_{op}", None)
        return handler(fields) if handler else {}

    def hold(self, completion: Completion) -> Completion:
        lock = self._agent.runtime.new_lock()
        pending = [completion]

        async def complete_once(commit: bool) -> None:
            async with lock:
                if pending:
                    with setting(is_managing_branch, True):
                        await pending.pop()(commit)

        self._completions.append(complete_once)
        return complete_once

    async def after_prepare(self, undone: Fields) -> None:
        # Only a real agent learns whether a call has written.
        if undone.keys() & {"steps", "databases"}:
            message = (
                "a savepoint was rolled back, but it contained a step or a write to another database, which would "
                "commit; move that work out of the savepoint, or let the error abort the transaction"
            )
            self._failures["undone"] = _failure(message)
        # A route's outcome also depends on the status of its response.
        if "mode" not in self._opening:
            await self._decide(None)

    def send(self, line: bytes, timeout: float) -> None:
        raise NotImplementedError

    async def receive(self, timeout: float) -> bytes:
        raise NotImplementedError

    async def receive_exactly(self, size: int, timeout: float) -> bytes:
        raise NotImplementedError

    def is_usable(self) -> bool:
        return False

    def close(self) -> None:
        if self._is_lost:
            return
        self._is_lost = True
        if self._decision is not None or not self._opening:
            return

        async def abort() -> None:
            await self._decide({"message": "the scope was interrupted"})

        if isinstance(self._agent.runtime, Asyncio):
            self._agent.runtime.run_in_background(abort)
        else:
            run(abort())

    def _on_begin(self, request: Fields) -> Fields:
        timeout_ms = min(request.get("deadline_ms", DEFAULT_DEADLINE_MS), request.get("timeout_ms", float("inf")))
        self._gtid = str(uuid.uuid4())
        # A call carries no header here, so a route that begins during a call is taken for its callee.
        mode = request.get("mode")
        self._is_callee = mode == "required" or (mode is not None and bool(self._memory.running_calls))
        return {"gtid": self._gtid, "lock_timeout_ms": LOCK_TIMEOUT_MS, **self._open(request, timeout_ms)}

    def open_job(self, timeout_ms: int | None, *, is_transactional: bool) -> Reply:
        """Open a handler's scope, and return the reply to `next` without its job."""
        if is_transactional:
            return parse_reply(self._on_begin({"deadline_ms": timeout_ms or DEFAULT_HANDLER_TIMEOUT_MS}))
        return parse_reply(self._open({"op": "next"}, timeout_ms))

    def _open(self, request: Fields, timeout_ms: int | None) -> Fields:
        """Open a scope, and return the fields that the replies of all kinds of scope have."""
        timeout_ms = timeout_ms or DEFAULT_HANDLER_TIMEOUT_MS
        self._opening = request
        self._deadline = time.monotonic() + timeout_ms / 1000
        return {"timeout_ms": timeout_ms}

    def _on_join(self, request: Fields) -> Fields:
        message = "the request carries a real transaction, but this process is in Synod's test mode and cannot vote"
        return _failure(message, status=400)

    def _on_branch(self, request: Fields) -> Fields:
        # On PostgreSQL, the query fails if the work has ignored an error, after which COMMIT would only roll back.
        return {"database": request["database"] or "default", "engine": "local", "begin": [], "end": ["SELECT 1"]}

    def _on_pool_wait(self, request: Fields) -> Fields:
        return {"delay_ms": LOCK_TIMEOUT_MS}

    def _on_call(self, request: Fields) -> Fields:
        call = uuid.uuid4().hex
        self._failures[call] = _failure(f"the call {request['target']} has not finished", status=409)
        self._call_targets[call] = request["target"]
        self._memory.running_calls.add(call)
        return {"call": call, "headers": {}, "timeout_ms": round((self._deadline - time.monotonic()) * 1000)}

    def _on_result(self, request: Fields) -> Fields:
        target = self._call_targets[request["call"]]
        self._memory.running_calls.discard(request["call"])
        self._failures.pop(request["call"], None)
        status = request.get("status", 0)
        if not 200 <= status < 300 or request.get("votes") == ABORT_VOTE:
            error = request.get("error") or {"message": f"status {status}", "retryable": status in (502, 503)}
            self._failures[request["call"]] = _failure_for(error, f"the call {target} failed", status=409)
            self._may_have_run_step |= not error.get("unsent")
        return {}

    def _on_discard(self, request: Fields) -> Fields:
        if request["call"] not in self._call_targets:
            return _failure(f"this transaction has no call {request['call']}")
        self._failures.pop(request["call"], None)
        return {}

    def _on_try(self, request: Fields) -> Fields:
        step = TriedStep(self._agent, request["step"], request["input"])
        if self._gtid is None or self._is_read_only:
            self._failures[step.id] = _failure("only a transaction that may write can run a step")
            return self._failures[step.id]
        self._steps[step.id] = step
        self._may_have_run_step = True
        self._failures[step.id] = _failure(f"the try of {step.name} has not finished", status=409)
        return {"id": step.id, "key": f"{step.id}-try"}

    def _on_tried(self, request: Fields) -> Fields:
        step = self._steps[request["id"]]
        del self._failures[step.id]
        step.output = request.get("output")
        if error := request.get("error"):
            self._failures[step.id] = _failure_for(error, f"the try of {step.name} failed", status=409)
        return {}

    def _on_lock(self, request: Fields) -> Fields:
        if self._is_callee or self._is_read_only:
            return _failure("only the initiator of a transaction that may write can take a lock")
        return {"token": str(self._fencing_tokens.setdefault(request["name"], next(self._memory.fencing_tokens)))}

    def _on_resolve(self, request: Fields) -> Fields:
        if request["gtid"] in self._memory.unresolvable:
            self._memory.unresolvable.remove(request["gtid"])
            return _failure("the test has withheld the outcome")
        return {"outcome": self._memory.outcomes.get(request["gtid"], "aborted")}

    def _on_retry(self, request: Fields) -> Fields:
        limit = min(request["max_attempts"], MAX_ATTEMPTS_AFTER_STEP if request["ran_step"] else float("inf"))
        return {"delay_ms": 0} if request["attempts"] < limit else {}

    def _on_barrier(self, request: Fields) -> Fields:
        phase = request["phase"]
        record = self._memory.barriers.get(request["id"])
        if record is None and phase == "cancel":
            self._memory.barriers[request["id"]] = BarrierRecord(phase, request["input"], "null")
            return {"output": "null"}
        if reason := _barrier_rejection(record, phase, request["input"]):
            return _failure(f"the barrier rejected the {phase}: {reason}", status=409) | {"reason": reason}
        if record and phase in ("try", record.phase):
            return {"output": record.output if phase == "try" else "null"}
        return {"lock_timeout_ms": LOCK_TIMEOUT_MS, **self._open(request, request["timeout_ms"])}

    def _on_output(self, request: Fields) -> Fields:
        self._barrier_output = request["output"]
        return {"end": self._on_branch({"database": None})["end"]}

    async def _on_end(self, error: Fields | None) -> Fields:
        if self._decision is None:
            with contextlib.suppress(Exception):
                await self._decide(error)
        reply = {**(self._decision or {}), "ran_step": self._may_have_run_step}
        if self._may_have_run_step and reply.get("status") in REPEATED_BY_PROXIES:
            reply["status"] = 500
        if error and "mode" in self._opening:
            reply["headers"] = {VOTES_HEADER: ABORT_VOTE}
        return reply

    async def _decide(self, error: Fields | None) -> None:
        """Set the reply to `end`, and complete the local transactions. Raise the database's error if that fails."""
        self._memory.running_calls.difference_update(self._call_targets)
        failure = self._find_failure(error)
        is_committed = failure is None
        # A real agent would commit a transaction only for such a scope.
        takes_fault = not self._is_callee and not self._is_read_only
        if is_committed and self._gtid and takes_fault and self._memory.faults:
            fault, is_committed = self._memory.faults.pop(0)
            failure = _failure("the test has made this commit fail", error=fault)
            if fault == "in_doubt":
                self._memory.unresolvable.add(self._gtid)
        self._decision = failure or {"visible": True, "output": self._barrier_output}
        try:
            await self._complete(is_committed and not self._is_read_only)
        except Exception as cause:
            is_committed = False
            self._decision = _failure_for(describe(cause), "the local commit failed")
            raise
        finally:
            self._apply(is_committed)

    def _find_failure(self, error: Fields | None) -> Fields | None:
        if time.monotonic() >= self._deadline:
            return _failure("the deadline has expired", status=504) | {"reason": "deadline"}
        failed_part = next(iter(self._failures.values()), None)
        if error is None:
            return failed_part
        if error.get("misuse") or error.get("permanent") or error.get("in_doubt"):
            return _failure(f"the work failed: {error['message']}")
        if failed_part and failed_part["error"] == "retry":
            return failed_part
        return _failure_for(error, "the work failed") | ({"reason": "overload"} if error.get("overloaded") else {})

    async def _complete(self, commit: bool) -> None:
        try:
            for completion in reversed(self._completions):
                await completion(commit)
        except BaseException:
            for completion in reversed(self._completions):
                await completion(False)
            raise

    def _apply(self, is_committed: bool) -> None:
        memory = self._memory
        if self._gtid:
            memory.outcomes[self._gtid] = "committed" if is_committed else "aborted"
        for step in self._steps.values() if is_committed else reversed(self._steps.values()):
            step.phase = "confirm" if is_committed else "cancel"
            if not is_committed or step.output is not None:
                memory.due_steps.append(step)
        if not is_committed:
            for undo in self.undo_actions:
                undo()
        elif phase := self._opening.get("phase"):
            record = BarrierRecord(phase, self._opening["input"], self._barrier_output)
            memory.barriers.setdefault(self._opening["id"], record).phase = phase


def _failure(message: str, *, error: str = "failed", status: int = 500) -> Fields:
    return {"error": error, "message": message, "status": 503 if error == "retry" else status}


def _failure_for(error: Fields, context: str, *, status: int = 500) -> Fields:
    is_retryable = error.get("retryable") or error.get("code") in CONFLICT_CODES
    return _failure(f"{context}: {error['message']}", error="retry" if is_retryable else "failed", status=status)


def _barrier_rejection(record: BarrierRecord | None, phase: Phase, input: str) -> str | None:
    if record is None:
        return "not_tried" if phase == "confirm" else None
    if record.phase == "cancel" and phase != "cancel":
        return "cancelled"
    if record.phase == "confirm" and phase == "cancel":
        return "confirmed"
    return "mismatch" if phase == "try" and record.input != input else None


class _MockBranch(Branch):
    async def begin(self) -> list[str]:
        return []

    async def run(self, sql: str, *, timeout: float | None) -> None:
        pass

    async def finish(self) -> list[Hook]:
        return []

    async def close(self, *, failed: bool) -> None:
        pass


_mock_database = Database[Branch]("mock", max_connections=None, is_async=False)
