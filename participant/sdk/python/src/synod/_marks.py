"""The decorators `transactional` and `join`, and the marks that they leave for a server framework."""

import functools
import inspect
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ._context import incoming
from ._errors import UsageError
from ._io import invoke, invoke_async, run

Work = Callable[[], Awaitable[Any]]

# The mark of each function that has been passed to a decorator.
_undecorated: weakref.WeakKeyDictionary[Callable[..., Any], ViewMark] = weakref.WeakKeyDictionary()
# The marks that no server framework has found on a route, with the names of their functions.
_unrouted: weakref.WeakKeyDictionary[ViewMark, str] = weakref.WeakKeyDictionary()


@dataclass(frozen=True)
class ViewMark:
    """Describes a function that is decorated with `join` or `transactional`."""

    joins: bool
    is_async: bool
    run: Callable[[Work, Sequence[Any], Mapping[str, Any]], Coroutine[Any, Any, Any]]
    """`run(work, args, kwargs)` opens the function's scope around other work, which may call the function.

    The arguments are passed to `labels`. Unless the mark `is_async`, complete the result with `run_blocking`.
    """
    may_retry: bool = False
    """Whether `run` may call the work more than once."""


def mark_of(view: object) -> ViewMark | None:
    """Return a view's mark, if it has one. Raises `UsageError` if the decorator was applied after the routing."""
    mark = _record_routed(view)
    if mark is None and inspect.isfunction(view) and _undecorated.get(view) in _unrouted:
        raise UsageError(
            f"the route calls `{view.__qualname__}` without its Synod decorator; "
            "put `@client.join` or `@client.transactional` below the route's decorator"
        )
    return mark


def check_views(views: Iterable[object], *, allow_unrouted_joins: bool) -> None:
    """Raise `UsageError` for a misplaced mark. Call this at startup, with all the application's views."""
    # A function may be routed both with and without its decorator, so all marks must be recorded first.
    unmarked_views = [view for view in views if _record_routed(view) is None]
    for view in unmarked_views:
        mark_of(view)
    if allow_unrouted_joins:
        return
    for mark, name in _unrouted.copy().items():
        if mark.joins:
            raise UsageError(
                f"`{name}` is marked with `join`, but it is not the view of any route; mark the view instead, above "
                "any decorator that hides it, such as `api_view`. If another application serves it, pass "
                "`allow_unrouted_joins=True` to the middleware, or set SYNOD_ALLOW_UNROUTED_JOINS in Django"
            )


def _record_routed(view: object) -> ViewMark | None:
    mark: ViewMark | None = getattr(view, "_synod_mark", None)
    if mark is not None:
        _unrouted.pop(mark, None)
    return mark


def decorate(function: Callable[..., Any], mark: ViewMark) -> Callable[..., Any]:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(f"{function!r} is a generator, whose body would run after the commit; use a plain function")
    if inspect.iscoroutinefunction(function) and not mark.is_async:
        raise UsageError(f"{function!r} is async, and synod.Client needs a plain function; use synod.AsyncClient")
    # Django's `method_decorator` applies the decorator again in each request.
    if inspect.isfunction(function) and incoming.get() is None:
        _undecorated[function] = mark
        _unrouted[mark] = f"{function.__module__}.{function.__qualname__}"

    def blocking_wrapper(*args: Any, **kwargs: Any) -> Any:
        return run(mark.run(lambda: invoke(function, *args, **kwargs), args, kwargs))

    async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
        return await mark.run(lambda: invoke_async(function, *args, **kwargs), args, kwargs)

    wrapper = functools.wraps(function)(async_wrapper if mark.is_async else blocking_wrapper)
    vars(wrapper)["_synod_mark"] = mark
    return wrapper
