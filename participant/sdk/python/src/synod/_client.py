import asyncio
import contextlib
import functools
import inspect
import ssl
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping
from typing import Any, ParamSpec, TypeVar, overload

from ._agent import TIMEOUT, Agent
from ._errors import UsageError
from ._incoming import join
from ._io import Asyncio, Blocking, Runtime, run
from ._steps import AsyncStep, Invoke, Phase, Step, StepContext, guard
from ._transaction import AsyncTransaction, Attempts, Transaction, attempt, resolve, retry
from ._workers import Message, Subscription, Worker, decode_message

P = ParamSpec("P")
T = TypeVar("T")
Input = TypeVar("Input")
Consumer = TypeVar("Consumer", bound=Callable[[Message], object])

Async = Coroutine[Any, Any, T]


async def _invoke(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    result = function(*args, **kwargs)
    # Its work would run after the commit, or never.
    if inspect.isawaitable(result) or inspect.isgenerator(result):
        getattr(result, "close", lambda: None)()
        raise UsageError(f"{function!r} is async or a generator; synod.Client needs a plain function")
    return result


async def _invoke_async(function: Callable[..., Awaitable[T]], /, *args: Any, **kwargs: Any) -> T:
    if not inspect.isawaitable(result := function(*args, **kwargs)):
        raise UsageError(f"{function!r} is not async; use synod.Client")
    return await result


class _BaseClient:
    def __init__(self, runtime: Runtime, invoke: Invoke, address: str | None, tls: ssl.SSLContext | None) -> None:
        self._agent, self._invoke = Agent(runtime, address, tls), invoke
        self._subscriptions: list[Subscription] = []

    def consumer(
        self, topic: str, *, database: str | None = None, concurrency: int = 4
    ) -> Callable[[Consumer], Consumer]:
        """Register the handler of a topic, which `workers` runs.

        It must enlist its database, also to ignore a message. What it writes there takes effect exactly once, in
        order per key. If it raises, the message is retried, and in the end becomes a dead letter.
        """

        def register(handler: Consumer) -> Consumer:
            self._subscribe(
                {"topic": topic, "database": database},
                lambda message: self._invoke(handler, decode_message(message)),
                concurrency,
            )
            return handler

        return register

    def close(self) -> None:
        """Close the idle connections to the agent."""
        self._agent.close()

    def _subscribe(self, fields: dict[str, str | None], handle: Invoke, concurrency: int) -> None:
        if any(known.fields == fields for known in self._subscriptions):
            raise UsageError(f"{fields} has a handler already")
        self._subscriptions.append(Subscription(fields, handle, concurrency))

    def _new_workers(self) -> list[Worker]:
        return [
            Worker(self._agent, subscription, is_first=number == 0)
            for subscription in self._subscriptions
            for number in range(subscription.concurrency)
        ]


class Client(_BaseClient):
    """A service's connection to its agent, for blocking code. It may be shared by threads, and survives a fork.

    `address` defaults to the variable `SYNOD_AGENT`, which is read at each connection.
    """

    def __init__(self, address: str | None = None, *, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(Blocking(), _invoke, address, tls)

    @overload
    def transactional(self, work: Callable[P, T], /) -> Callable[P, T]: ...

    @overload
    def transactional(
        self,
        /,
        *,
        labels: Callable[..., Mapping[str, str]] | None = None,
        deadline: float = 30,
        max_attempts: int | None = None,
        timeout: float = 60,
    ) -> Callable[[Callable[P, T]], Callable[P, T]]: ...

    def transactional(self, work: Any = None, /, **options: Any) -> Any:
        """Run a function in a global transaction, and commit it when it returns.

        After a conflict or an outage it runs again: up to `max_attempts` times (20, or 3 once a step has run)
        within `timeout` seconds. Each attempt has `deadline` seconds. `labels` gets the function's arguments.

        Any exception but `InDoubtError` means that the transaction has no effect.
        """
        if work is None:
            return lambda work: self.transactional(work, **options)

        @functools.wraps(work)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return run(_transact(self._agent, lambda: _invoke(work, *args, **kwargs), args, kwargs, **options))

        return wrapper

    @contextlib.contextmanager
    def transaction(self, *, labels: Mapping[str, str] | None = None, deadline: float = 30) -> Iterator[Transaction]:
        """Like `transactional`, for a block, which cannot be retried."""
        manager = attempt(self._agent, Attempts(deadline, labels))
        scope = run(manager.__aenter__())
        try:
            yield Transaction(scope)
        except BaseException as error:
            run(manager.__aexit__(type(error), error, error.__traceback__))
            raise
        run(manager.__aexit__(None, None, None))

    def join(self, view: Callable[P, T]) -> Callable[P, T]:
        """Make a view part of its caller's transaction. Any status but 2xx rolls it back.

        It needs a `SynodMiddleware`, and rejects other requests with 400. Do not expose it to the public.
        """

        @functools.wraps(view)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            return run(join(self._agent, lambda: _invoke(view, *args, **kwargs)))

        return wrapper

    def step(
        self, name: str, *, database: str | None = None, concurrency: int = 4
    ) -> Callable[[Callable[[StepContext, Input], T]], Step[Input, T]]:
        """Define a step by its try. Its input and output are stored as JSON. `workers` confirms and cancels it."""

        def define(on_try: Callable[[StepContext, Input], T]) -> Step[Input, T]:
            step = Step[Input, T](name, database, on_try, _invoke)
            self._subscribe({"step": name, "database": database}, step._finish, concurrency)
            return step

        return define

    def barrier(
        self,
        step_id: str,
        phase: Phase,
        input: object,
        handler: Callable[[], T],
        *,
        database: str | None = None,
    ) -> T:
        """Handle a step's request as its provider: at most once, and only in a legal order.

        The handler must enlist its database. A duplicate of a try gets the first result, and the other phases
        return `None`. A cancel without a try succeeds without the handler. Raises `BarrierError` for a late try.
        """
        return run(guard(self._agent, database, step_id, phase, input, lambda: _invoke(handler)))  # type: ignore[no-any-return]

    def resolve(self, gtid: str) -> bool:
        """Return whether a transaction that was in doubt has committed. If it is undecided, it aborts."""
        return run(resolve(self._agent, gtid))

    @contextlib.contextmanager
    def workers(self) -> Iterator[None]:
        """Run the consumers, confirms and cancels in threads. With a forking server, enter this after the fork."""
        workers = self._new_workers()
        threads = [threading.Thread(target=run, args=[one.run()], name="synod", daemon=True) for one in workers]
        for thread in threads:
            thread.start()
        try:
            ends_at = time.monotonic() + TIMEOUT
            while not all(worker.has_started for worker in workers) and time.monotonic() < ends_at:
                time.sleep(0.01)
            yield
        finally:
            for worker in workers:
                worker.stop()
            for thread in threads:
                thread.join()


class AsyncClient(_BaseClient):
    """Like `Client`, for asyncio. The work is cancelled at its deadline.

    Cancelling a task aborts its transaction, unless the commit has begun.
    """

    def __init__(self, address: str | None = None, *, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(Asyncio(), _invoke_async, address, tls)

    @overload
    def transactional(self, work: Callable[P, Awaitable[T]], /) -> Callable[P, Async[T]]: ...

    @overload
    def transactional(
        self,
        /,
        *,
        labels: Callable[..., Mapping[str, str]] | None = None,
        deadline: float = 30,
        max_attempts: int | None = None,
        timeout: float = 60,
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Async[T]]]: ...

    def transactional(self, work: Any = None, /, **options: Any) -> Any:
        if work is None:
            return lambda work: self.transactional(work, **options)

        @functools.wraps(work)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            return await _transact(self._agent, lambda: _invoke_async(work, *args, **kwargs), args, kwargs, **options)

        return wrapper

    @contextlib.asynccontextmanager
    async def transaction(
        self, *, labels: Mapping[str, str] | None = None, deadline: float = 30
    ) -> AsyncIterator[AsyncTransaction]:
        async with attempt(self._agent, Attempts(deadline, labels)) as scope:
            yield AsyncTransaction(scope)

    def join(self, view: Callable[P, Awaitable[T]]) -> Callable[P, Async[T]]:
        @functools.wraps(view)
        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> T:
            return await join(self._agent, lambda: _invoke_async(view, *args, **kwargs))

        return wrapper

    def step(
        self, name: str, *, database: str | None = None, concurrency: int = 4
    ) -> Callable[[Callable[[StepContext, Input], Awaitable[T]]], AsyncStep[Input, T]]:
        def define(on_try: Callable[[StepContext, Input], Awaitable[T]]) -> AsyncStep[Input, T]:
            step = AsyncStep[Input, T](name, database, on_try, _invoke_async)
            self._subscribe({"step": name, "database": database}, step._finish, concurrency)
            return step

        return define

    async def barrier(
        self,
        step_id: str,
        phase: Phase,
        input: object,
        handler: Callable[[], Awaitable[T]],
        *,
        database: str | None = None,
    ) -> T:
        return await guard(self._agent, database, step_id, phase, input, lambda: _invoke_async(handler))  # type: ignore[no-any-return]

    async def resolve(self, gtid: str) -> bool:
        return await resolve(self._agent, gtid)

    @contextlib.asynccontextmanager
    async def workers(self) -> AsyncIterator[None]:
        """Run the consumers, confirms and cancels in tasks, for example in the application's lifespan."""
        workers = self._new_workers()
        tasks = [asyncio.create_task(worker.run()) for worker in workers]
        try:
            ends_at = time.monotonic() + TIMEOUT
            while not all(worker.has_started for worker in workers) and time.monotonic() < ends_at:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            yield
        finally:
            for worker in workers:
                worker.stop()
            await asyncio.gather(*tasks)


async def _transact(
    agent: Agent,
    work: Callable[[], Awaitable[T]],
    args: tuple[Any, ...],
    kwargs: dict[str, Any],
    /,
    *,
    labels: Callable[..., Mapping[str, str]] | None = None,
    deadline: float = 30,
    max_attempts: int | None = None,
    timeout: float = 60,
) -> T:
    attempts = Attempts(deadline, labels(*args, **kwargs) if labels else None)
    return await retry(agent, attempts, max_attempts, timeout, work)
