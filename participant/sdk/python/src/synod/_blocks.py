"""Keeps context managers from being used as decorators.

`contextlib` allows that, but the body of an async function or a generator would then run after the block has ended.
"""

import functools
from collections.abc import Callable
from typing import Any, NoReturn, cast

from ._errors import UsageError


def block_only[F: Callable[..., Any]](create_manager: F) -> F:
    @functools.wraps(create_manager)
    def create_block(*args: Any, **kwargs: Any) -> _Block:
        return _Block(create_manager.__name__, create_manager(*args, **kwargs))

    return cast(F, create_block)


class _Block:
    def __init__(self, name: str, manager: Any) -> None:
        self._name = name
        self._manager = manager

    def __call__(self, function: object) -> NoReturn:
        raise UsageError(f"`{self._name}()` is not a decorator; use it in a `with` statement inside the function")

    def __enter__(self) -> Any:
        return self._manager.__enter__()

    def __exit__(self, *exc_info: object) -> Any:
        return self._manager.__exit__(*exc_info)

    def __aenter__(self) -> Any:
        return self._manager.__aenter__()

    def __aexit__(self, *exc_info: object) -> Any:
        return self._manager.__aexit__(*exc_info)
