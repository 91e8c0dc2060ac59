"""The first level of testing, which needs no agent. Only `synod.testing` imports this."""

from collections.abc import Coroutine, Iterable
from typing import Any, ClassVar, Self, Unpack, cast, overload

from ._agent import to_milliseconds
from ._client import AsyncClient, Client
from ._errors import UsageError, from_reply
from ._guard import registered_databases
from ._io import run
from ._publish import OutgoingMessage, PublishOptions, options_of
from ._reply import Message, StepJob
from ._stand_in import stand_in, stand_ins
from ._test_agent import MemoryAgent, new_message
from ._workers import Job, Subscription, run_job

Pending = Coroutine[Any, Any, None]


class TestMode:
    """While this is on, all clients of the process work without an agent, and each scope is a local transaction.

    Inside the test's own transaction, a scope is a savepoint. A view that joins runs without a header, and a call needs
    only a 2xx response. Messages, confirms and cancels wait until the test asks for them. Use it in a `with` statement,
    through the fixture `synod_test_mode`, or with `start`. One that starts inside another begins with no messages.
    """

    # pytest would take the class for a test.
    __test__: ClassVar[bool] = False

    def __init__(self) -> None:
        self._memory = MemoryAgent(None)

    def start(self) -> Self:
        """Turn the test mode on, until `stop` or the end of the process."""
        if self._memory in stand_ins:
            raise UsageError("this TestMode is on already; create another one")
        self._memory = MemoryAgent(cast(MemoryAgent | None, stand_in()))
        stand_ins.append(self._memory)
        return self

    def stop(self) -> None:
        """Turn the test mode off. `published` keeps its messages."""
        self._memory.is_stopped = True
        if self._memory in stand_ins:
            stand_ins.remove(self._memory)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    def redirect(self, pool: object, *, to: object) -> None:
        """Run the scopes of a registered engine or pool in the test's transaction, or on the test's database.

        For SQLAlchemy, `to` is a session, a connection or another engine, and for psycopg, a connection. Django's
        transaction is found without this.
        """
        self._check_on()
        for database in registered_databases():
            if database.accept_redirection(pool, to):
                self._memory.redirections[database] = to
                return
        raise UsageError(
            f"cannot redirect this {type(pool).__name__}; pass the engine or pool that `register` was given"
        )

    def published(self, topic: str | None = None) -> list[Message]:
        """Return the messages that `publish` was given and that no rollback has undone, oldest first."""
        return [message for message in [*self._memory.messages.values()] if topic in (None, message.topic)]

    @overload
    def consume(
        self, client: Client, topic: str | Message, body: object = b"", **options: Unpack[PublishOptions]
    ) -> None: ...

    @overload
    def consume(
        self, client: AsyncClient, topic: str | Message, body: object = b"", **options: Unpack[PublishOptions]
    ) -> Pending: ...

    def consume(
        self, client: Client | AsyncClient, topic: str | Message, body: object = b"", **options: Unpack[PublishOptions]
    ) -> Pending | None:
        """Run a client's consumer once, with one of the `published` messages or with the arguments of `publish`.

        A batch consumer gets a list of one. The consumer's exception is raised here, after its rollback. With an
        `AsyncClient`, await the result.
        """
        self._check_on()
        message = topic if isinstance(topic, Message) else new_message(topic, body, options)
        return _complete(client, self._run(client, _subscription(client, "topic", message.topic), [message]))

    @overload
    def consume_batch(self, client: Client, messages: Iterable[Message | OutgoingMessage]) -> None: ...

    @overload
    def consume_batch(self, client: AsyncClient, messages: Iterable[Message | OutgoingMessage]) -> Pending: ...

    def consume_batch(
        self, client: Client | AsyncClient, messages: Iterable[Message | OutgoingMessage]
    ) -> Pending | None:
        """Like `consume`, for a batch consumer and several messages of its topic. A batch that fails is not split."""
        self._check_on()
        batch = [
            one if isinstance(one, Message) else new_message(one.topic, one.body, options_of(one, {}))
            for one in messages
        ]
        topics = sorted({message.topic for message in batch})
        if len(topics) != 1:
            raise UsageError(f"a batch needs messages of exactly one topic, but has the topics {topics}")
        subscription = _subscription(client, "topic", topics[0])
        if not subscription.is_batch:
            raise UsageError(f"the consumer of {topics[0]!r} takes one message at a time; use `consume`")
        return _complete(client, self._run(client, subscription, batch))

    @overload
    def finish_steps(self, client: Client) -> None: ...

    @overload
    def finish_steps(self, client: AsyncClient) -> Pending: ...

    def finish_steps(self, client: Client | AsyncClient) -> Pending | None:
        """Run the confirms and cancels that are due for a client's steps; a transaction's cancels in reverse order.

        A handler's exception is raised here, and its step stays due. With an `AsyncClient`, await the result.
        """
        self._check_on()

        async def finish() -> None:
            for step in [step for step in self._memory.due_steps if step.agent is client._agent]:
                key, output = f"{step.id}-{step.phase}", step.output or "null"
                job = StepJob(id=step.id, phase=step.phase, key=key, input=step.input, output=output, headers={})
                await self._run(client, _subscription(client, "step", step.name), job)
                self._memory.due_steps.remove(step)

        return _complete(client, finish())

    def abort_next_commit(self) -> None:
        """Make the next transaction that would commit abort with a `RetryableError`, as after a conflict."""
        self._check_on()
        self._memory.faults.append(("retry", False))

    def leave_next_commit_in_doubt(self, *, commits: bool) -> None:
        """Make the next transaction that would commit raise `InDoubtError`. `Client.resolve` then returns `commits`."""
        self._check_on()
        self._memory.faults.append(("in_doubt", commits))

    def _check_on(self) -> None:
        if stand_in() is not self._memory:
            raise UsageError("this TestMode is not on, or another one has started inside it; use the innermost one")

    async def _run(self, client: Client | AsyncClient, subscription: Subscription, job: Job) -> None:
        channel = self._memory._connect(client._agent)
        opening = channel.open_job(
            to_milliseconds(subscription.timeout), is_transactional=subscription.is_transactional
        )
        scope = subscription.open_scope(client._agent, channel, opening)
        if subscription.is_transactional:
            return await run_job(scope, job, lambda: subscription.handle(job))
        try:
            await run_job(scope, job, lambda: subscription.handle(job))
        except BaseException as error:
            await scope.end(error)
            raise
        if (reply := await scope.end()).error:
            raise from_reply(reply)
        await scope.after_commit()


def _subscription(client: Client | AsyncClient, kind: str, name: str) -> Subscription:
    for subscription in client._subscriptions:
        if subscription.fields.get(kind) == name:
            return subscription
    raise UsageError(f"the client has no handler for the {kind} {name!r}; import the module that defines it")


def _complete(client: Client | AsyncClient, work: Pending) -> Pending | None:
    return work if isinstance(client, AsyncClient) else run(work)
