"""Replaces a library's method without hiding what other code, such as a test framework, patches above it."""

import functools
from collections.abc import Callable
from typing import Any


def wrap_method(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Make a method of a class or of one object call `wrapper(method, *args, **kwargs)` instead.

    For a class, `method` is unbound, and the first of `args` is the instance. If the owner has only inherited the
    method, it is looked up at each call, so a later patch of the class that defines it still takes effect.
    """
    own = vars(owner).get(name)

    def call_inherited(*args: Any, **kwargs: Any) -> Any:
        if isinstance(owner, type):
            return getattr(super(owner, args[0]), name)(*args[1:], **kwargs)
        inherited = next(vars(base)[name] for base in type(owner).__mro__ if name in vars(base))
        # A mock is not a descriptor.
        bound = inherited.__get__(owner, type(owner)) if hasattr(inherited, "__get__") else inherited
        return bound(*args, **kwargs)

    @functools.wraps(getattr(owner, name))
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(own or call_inherited, *args, **kwargs)

    setattr(owner, name, wrapped)
