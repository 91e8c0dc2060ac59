import asyncio
import contextlib
import contextvars
import functools
import inspect
import ssl
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from typing import Any, overload

from ._agent import Agent
from ._blocks import block_only
from ._context import in_scope
from ._drivers import install_guards
from ._errors import UsageError
from ._hints import add_client
from ._incoming import JoinOptions, Mode, join
from ._initiator import Initiator, resolve
from ._io import Asyncio, Blocking, Runtime, invoke, invoke_async, run
from ._marks import ViewMark, Work, decorate
from ._reply import Message
from ._responses import ErrorResponse, check_result
from ._steps import AsyncStep, Invoke, Phase, Step, StepContext, guard
from ._transaction import AsyncTransaction, Transaction
from ._workers import Subscription, Worker, start_workers, stop_workers

type Async[T] = Coroutine[Any, Any, T]


class _BaseClient:
    def __init__(self, runtime: Runtime, invoke: Invoke, address: str | None, tls: ssl.SSLContext | None) -> None:
        self._agent = Agent(runtime, address, tls)
        self._invoke = invoke
        self._is_async = isinstance(runtime, Asyncio)
        self._subscriptions: list[Subscription] = []
        add_client(self._agent)
        install_guards()

    def consumer[Consumer: Callable[[Message], object]](
        self,
        topic: str,
        *,
        database: str | None = None,
        concurrency: int = 4,
        timeout: float | None = None,
        transactional: bool = False,
    ) -> Callable[[Consumer], Consumer]:
        """Register the handler of a topic, which `workers` runs.

        Except with Django, it must enlist its database, also to ignore a message. Its writes there take effect exactly
        once, in order per key. If it raises, the message is retried, and in the end becomes a dead letter.

        Up to `concurrency` handlers run at once, and their pool needs one connection more. A handler fails after
        `timeout` seconds, by default 20.

        A `transactional` handler is the initiator of a global transaction, so it can make calls, run steps and take
        locks, and need not enlist a database. The message takes effect exactly once in all services. `timeout` is that
        transaction's deadline, and at most 300.
        """

        def register(handler: Consumer) -> Consumer:
            def handle(messages: list[Message]) -> Awaitable[object]:
                return self._invoke(handler, messages[0])

            fields = {"topic": topic, "database": database}
            self._subscribe(Subscription(fields, handle, concurrency, timeout, is_transactional=transactional))
            return handler

        return register

    def batch_consumer[BatchConsumer: Callable[[list[Message]], object]](
        self, topic: str, *, database: str | None = None, concurrency: int = 4, timeout: float | None = None
    ) -> Callable[[BatchConsumer], BatchConsumer]:
        """Like `consumer`, for a handler that applies a list of messages in one local transaction.

        The list has 1 to 256 messages, without duplicates and in order per key. If the handler raises, or takes over
        1 s for several messages, it is rolled back, and each message is handled again in a list of its own. Only a
        message that fails alone spends an attempt, and `timeout` applies to such a list. A batch
        consumer cannot be transactional.
        """

        def register(handler: BatchConsumer) -> BatchConsumer:
            fields = {"topic": topic, "database": database}
            handle = functools.partial(self._invoke, handler)
            self._subscribe(Subscription(fields, handle, concurrency, timeout, is_batch=True))
            return handler

        return register

    def close(self) -> None:
        """Close the idle connections to the agent."""
        self._agent.close()

    def _transactional(
        self,
        function: Callable[..., Any],
        *,
        labels: Callable[..., Mapping[str, str]] | None = None,
        deadline: float | None = None,
        max_attempts: int = 1,
        timeout: float | None = None,
        skip_visibility_wait: bool = False,
    ) -> Callable[..., Any]:
        if max_attempts < 1:
            raise UsageError(f"`max_attempts` is {max_attempts}, but must be at least 1")

        async def run_in_transaction(work: Work, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
            initiator = Initiator(
                self._agent,
                labels=labels(*args, **kwargs) if labels and not in_scope() else None,
                deadline=deadline,
                timeout=timeout,
                skip_visibility_wait=skip_visibility_wait,
                function_name=getattr(function, "__qualname__", None),
                arguments=[*args, *kwargs.values()],
            )

            async def checked_work() -> Any:
                result = await work()
                check_result(mark, result)
                return result

            try:
                return await initiator.run(checked_work, max_attempts)
            except ErrorResponse as error:
                return error.response
            finally:
                initiator.progress.finish()

        mark = ViewMark(joins=False, is_async=self._is_async, run=run_in_transaction, may_retry=max_attempts > 1)
        return decorate(function, mark)

    def _join(self, view: Callable[..., Any] | None, options: JoinOptions) -> Callable[..., Any]:
        if view is None:
            return lambda view: self._join(view, options)

        name = getattr(view, "__qualname__", type(view).__qualname__)

        async def run_as_callee(work: Work, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
            return await join(self._agent, options, work, name, [*args, *kwargs.values()])

        return decorate(view, ViewMark(joins=True, is_async=self._is_async, run=run_as_callee))

    def _subscribe(self, subscription: Subscription) -> None:
        if any(known.fields == subscription.fields for known in self._subscriptions):
            raise UsageError(f"{subscription.fields} has a handler already")
        self._subscriptions.append(subscription)

    def _new_workers(self, spawn: Callable[[Worker], None]) -> list[Worker]:
        return [
            Worker(self._agent, subscription, spawn, is_first=number == 0)
            for subscription in self._subscriptions
            for number in range(subscription.concurrency)
        ]


class Client(_BaseClient):
    """A service's connection to its agent, for blocking code. It may be shared by threads, and survives a fork.

    `address` defaults to the variable `SYNOD_AGENT`, which is read at each connection.
    """

    def __init__(self, address: str | None = None, *, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(Blocking(), invoke, address, tls)

    @overload
    def transactional[**P, T](self, work: Callable[P, T], /) -> Callable[P, T]: ...

    @overload
    def transactional[**P, T](
        self,
        /,
        *,
        labels: Callable[..., Mapping[str, str]] | None = None,
        deadline: float | None = None,
        max_attempts: int = 1,
        timeout: float | None = None,
        skip_visibility_wait: bool = False,
    ) -> Callable[[Callable[P, T]], Callable[P, T]]: ...

    def transactional(self, work: Any = None, /, **options: Any) -> Any:
        """Run a function in a global transaction, and commit it when it returns.

        The function runs once. With `max_attempts` above 1, it may run again after a conflict or an outage. A retry
        restores the database but not the program's memory, so set that only if the function loads everything that it
        changes, and consumes nothing from outside, such as an iterator or an upload.

        `deadline` limits one attempt and `timeout` all of them, in seconds; the agent's defaults are 30 and 60.
        `labels` gets the function's arguments. Called inside a transaction, the function becomes part of that one.
        The commit waits up to 10 s until its writes are readable in all services, unless you `skip_visibility_wait`.

        The transaction aborts if the function raises, or returns a server framework's response with a status of 400 or
        above. But the caller can also get a timeout or a cancellation during the commit. To learn the outcome in that
        case, keep `Transaction.current()` in the function, and read its `outcome` afterwards.
        """
        if work is None:
            return lambda work: self.transactional(work, **options)
        return self._transactional(work, **options)

    @block_only
    @contextlib.contextmanager
    def transaction(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        deadline: float | None = None,
        timeout: float | None = None,
        skip_visibility_wait: bool = False,
    ) -> Iterator[Transaction]:
        """Like `transactional`, for a block, which cannot be retried. It must not be in a generator."""
        _reject_generator()
        initiator = Initiator(
            self._agent, labels=labels, deadline=deadline, timeout=timeout, skip_visibility_wait=skip_visibility_wait
        )
        manager = initiator.attempt()
        scope = run(manager.__aenter__())
        try:
            yield Transaction(scope)
        except BaseException as error:
            run(manager.__aexit__(type(error), error, error.__traceback__))
            raise
        else:
            run(manager.__aexit__(None, None, None))
        finally:
            initiator.progress.finish()

    @overload
    def join[**P, T](self, view: Callable[P, T], /) -> Callable[P, T]: ...

    @overload
    def join[**P, T](
        self, /, *, mode: Mode = "required", stale_reads: bool = False
    ) -> Callable[[Callable[P, T]], Callable[P, T]]: ...

    def join(self, view: Any = None, /, **options: Any) -> Any:
        """Make a view part of its caller's transaction. An exception, or any status but 2xx, rolls it back.

        It needs a `SynodMiddleware`. Do not expose it to the public. The `mode` is one of:

        - `"required"`: a request without a transaction gets the status 400.
        - `"optional"`: a request without a transaction runs in a new one, which commits before the response.
        - `"read_only"`: serves both kinds of request, and cannot write. It fails with `OverlapError` if it could miss
          the transaction's writes, unless it accepts `stale_reads`.
        """
        return self._join(view, JoinOptions(**options))

    def step[Input, T](
        self, name: str, *, database: str | None = None, concurrency: int = 4, timeout: float | None = None
    ) -> Callable[[Callable[[StepContext, Input], T]], Step[Input, T]]:
        """Define a step by its try. Its input and output are stored as JSON. `workers` confirms and cancels it.

        A confirm or cancel is repeated if it takes longer than `timeout` seconds, by default 45.
        """

        def define(on_try: Callable[[StepContext, Input], T]) -> Step[Input, T]:
            step = Step[Input, T](name, database, on_try, invoke)
            self._subscribe(Subscription({"step": name, "database": database}, step._finish, concurrency, timeout))
            return step

        return define

    def barrier[T](
        self,
        step_id: str,
        phase: Phase,
        input: object,
        handler: Callable[[], T],
        *,
        database: str | None = None,
        timeout: float | None = None,
    ) -> T:
        """Handle a step's request as its provider: at most once, and only in a legal order.

        The handler must enlist its database. A duplicate of a try gets the first result, and the other phases
        return `None`. A cancel without a try succeeds without the handler. Raises `BarrierError` for a late try.
        The handler fails after `timeout` seconds, by default 20.

        After an `InDoubtError` or an interruption, the handler may have committed. Repeating the request is safe.
        """
        return run(guard(self._agent, database, step_id, phase, input, lambda: invoke(handler), timeout))  # type: ignore[no-any-return]

    def resolve(self, gtid: str) -> bool:
        """Return whether a transaction that was in doubt has committed. If it is undecided, it aborts."""
        return run(resolve(self._agent, gtid))

    @contextlib.contextmanager
    def workers(self) -> Iterator[None]:
        """Run the consumers, confirms and cancels in threads. With a forking server, enter this after the fork."""

        def spawn(worker: Worker) -> None:
            threading.Thread(target=run, args=[worker.run()], name="synod", daemon=True).start()

        workers = self._new_workers(spawn)
        try:
            run(start_workers(self._agent, workers))
            yield
        finally:
            run(stop_workers(self._agent, workers))


class AsyncClient(_BaseClient):
    """Like `Client`, for asyncio. The work is cancelled at its deadline.

    Cancelling a task aborts its transaction, unless the commit has begun. Only `AsyncTransaction.outcome` shows
    which of the two has happened; the exception does not.
    """

    def __init__(self, address: str | None = None, *, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(Asyncio(), invoke_async, address, tls)

    @overload
    def transactional[**P, T](self, work: Callable[P, Awaitable[T]], /) -> Callable[P, Async[T]]: ...

    @overload
    def transactional[**P, T](
        self,
        /,
        *,
        labels: Callable[..., Mapping[str, str]] | None = None,
        deadline: float | None = None,
        max_attempts: int = 1,
        timeout: float | None = None,
        skip_visibility_wait: bool = False,
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Async[T]]]: ...

    def transactional(self, work: Any = None, /, **options: Any) -> Any:
        if work is None:
            return lambda work: self.transactional(work, **options)
        return self._transactional(work, **options)

    @block_only
    @contextlib.asynccontextmanager
    async def transaction(
        self,
        *,
        labels: Mapping[str, str] | None = None,
        deadline: float | None = None,
        timeout: float | None = None,
        skip_visibility_wait: bool = False,
    ) -> AsyncIterator[AsyncTransaction]:
        _reject_generator()
        initiator = Initiator(
            self._agent, labels=labels, deadline=deadline, timeout=timeout, skip_visibility_wait=skip_visibility_wait
        )
        try:
            async with initiator.attempt() as scope:
                yield AsyncTransaction(scope)
        finally:
            initiator.progress.finish()

    @overload
    def join[**P, T](self, view: Callable[P, Awaitable[T]], /) -> Callable[P, Async[T]]: ...

    @overload
    def join[**P, T](
        self, /, *, mode: Mode = "required", stale_reads: bool = False
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Async[T]]]: ...

    def join(self, view: Any = None, /, **options: Any) -> Any:
        return self._join(view, JoinOptions(**options))

    def step[Input, T](
        self, name: str, *, database: str | None = None, concurrency: int = 4, timeout: float | None = None
    ) -> Callable[[Callable[[StepContext, Input], Awaitable[T]]], AsyncStep[Input, T]]:
        def define(on_try: Callable[[StepContext, Input], Awaitable[T]]) -> AsyncStep[Input, T]:
            step = AsyncStep[Input, T](name, database, on_try, invoke_async)
            self._subscribe(Subscription({"step": name, "database": database}, step._finish, concurrency, timeout))
            return step

        return define

    async def barrier[T](
        self,
        step_id: str,
        phase: Phase,
        input: object,
        handler: Callable[[], Awaitable[T]],
        *,
        database: str | None = None,
        timeout: float | None = None,
    ) -> T:
        return await guard(self._agent, database, step_id, phase, input, lambda: invoke_async(handler), timeout)  # type: ignore[no-any-return]

    async def resolve(self, gtid: str) -> bool:
        return await resolve(self._agent, gtid)

    @contextlib.asynccontextmanager
    async def workers(self) -> AsyncIterator[None]:
        """Run the consumers, confirms and cancels in tasks, for example in the application's lifespan."""
        # A replacement must not inherit the context of the hung handler.
        context = contextvars.copy_context()
        tasks: set[asyncio.Task[None]] = set()

        def spawn(worker: Worker) -> None:
            task = asyncio.create_task(worker.run(), context=context.copy())
            tasks.add(task)
            task.add_done_callback(tasks.discard)

        workers = self._new_workers(spawn)
        try:
            await start_workers(self._agent, workers)
            yield
        finally:
            try:
                await stop_workers(self._agent, workers)
            finally:
                # Only hung handlers are left, unless the wait was cancelled.
                for task in tasks:
                    task.cancel()


def _reject_generator() -> None:
    """Reject a `transaction` block in a generator, which may be resumed in another context, too late, or never."""
    frame = inspect.currentframe()
    # Skip the frames between here and the application's `with` statement.
    while frame and (
        frame.f_globals.get("__name__") in (__name__, "contextlib")
        or frame.f_code.co_name in ("__enter__", "__aenter__")
    ):
        frame = frame.f_back
    if frame and frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        raise UsageError(
            f"the generator `{frame.f_code.co_name}` began a transaction, which could end after its caller has "
            "reported success; begin it in a plain function. With FastAPI, mark the view with `transactional`, "
            "use the route class `SynodRoute`, and only `enlist` in the dependency"
        )
