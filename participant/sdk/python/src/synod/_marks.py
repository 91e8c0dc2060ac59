"""The decorators `transactional` and `join`, and the marks that they leave for a server framework."""

import functools
import inspect
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ._errors import UsageError
from ._io import invoke, invoke_async, run

Work = Callable[[], Awaitable[Any]]

# The functions that have been passed to a decorator. None of them should be a route's view.
_undecorated: weakref.WeakSet[Callable[..., Any]] = weakref.WeakSet()


@dataclass(frozen=True)
class ViewMark:
    """Describes a function that is decorated with `join` or `transactional`."""

    joins: bool
    is_async: bool
    run: Callable[[Work, Sequence[Any], Mapping[str, Any]], Coroutine[Any, Any, Any]]
    """`run(work, args, kwargs)` opens the function's scope around other work, which may call the function.

    The arguments are passed to `labels`. Unless the mark `is_async`, complete the result with `run_blocking`.
    """


def mark_of(view: object) -> ViewMark | None:
    """Return a view's mark, if it has one. Raises `UsageError` if the decorator was applied after the routing."""
    mark: ViewMark | None = getattr(view, "_synod_mark", None)
    if mark is None and inspect.isfunction(view) and view in _undecorated:
        raise UsageError(
            f"the route calls `{view.__qualname__}` without its Synod decorator; "
            "put `@client.join` or `@client.transactional` below the route's decorator"
        )
    return mark


def decorate(function: Callable[..., Any], mark: ViewMark) -> Callable[..., Any]:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(f"{function!r} is a generator, whose body would run after the commit; use a plain function")
    if inspect.iscoroutinefunction(function) and not mark.is_async:
        raise UsageError(f"{function!r} is async, and synod.Client needs a plain function; use synod.AsyncClient")
    if inspect.isfunction(function):
        _undecorated.add(function)

    def blocking_wrapper(*args: Any, **kwargs: Any) -> Any:
        return run(mark.run(lambda: invoke(function, *args, **kwargs), args, kwargs))

    async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
        return await mark.run(lambda: invoke_async(function, *args, **kwargs), args, kwargs)

    wrapper = functools.wraps(function)(async_wrapper if mark.is_async else blocking_wrapper)
    vars(wrapper)["_synod_mark"] = mark
    return wrapper
