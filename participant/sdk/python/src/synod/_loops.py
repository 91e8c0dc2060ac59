"""Recognizes the loop of a background task in its source code. Python's bytecode for loops differs in each version."""

import ast
import asyncio
import functools
import linecache
from collections.abc import Iterable
from types import FrameType
from typing import NamedTuple


class _Loop(NamedTuple):
    lines: range
    # A retry loop has a `return` or a `break` for its success. An exporter has one at most for its cancellation.
    ends_on_success: bool


def is_in_background_loop() -> bool:
    """Return whether the function with which the running task was started is in a loop that is no retry loop."""
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    frame: FrameType | None = getattr(task.get_coro(), "cr_frame", None) if task else None
    return any(not loop.ends_on_success for loop in _loops_around(frame))


def is_in_loop(frame: FrameType | None) -> bool:
    """Return whether a function is in a `while` loop, or is getting an item of `iter(function, sentinel)`."""
    return bool(_loops_around(frame))


def _loops_around(frame: FrameType | None) -> list[_Loop]:
    if frame is None:
        return []
    return [loop for loop in _loops_in(frame.f_code.co_filename) if frame.f_lineno in loop.lines]


@functools.cache
def _loops_in(file_name: str) -> list[_Loop]:
    try:
        module = ast.parse("".join(linecache.getlines(file_name)))
    except SyntaxError:
        # The file has changed since it was imported.
        return []
    loops = []
    for node in ast.walk(module):
        match node:
            case ast.While():
                lines = range(node.lineno, (node.end_lineno or node.lineno) + 1)
                loops.append(_Loop(lines, ends_on_success=_has_exit(node.body, (ast.Return, ast.Break))))
            case ast.For(iter=ast.Call(func=ast.Name(id="iter"), args=[_, _])):
                loops.append(_Loop(range(node.lineno, node.lineno + 1), ends_on_success=False))
    return loops


def _has_exit(nodes: Iterable[ast.AST], exits: tuple[type[ast.stmt], ...]) -> bool:
    """Return whether a loop's body has one of these statements for that loop, other than in an `except` clause."""
    for node in nodes:
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ExceptHandler():
                is_found = False
            case ast.While() | ast.For() | ast.AsyncFor():
                is_found = _has_exit(node.body, (ast.Return,)) or _has_exit(node.orelse, exits)
            case _:
                is_found = isinstance(node, exits) or _has_exit(ast.iter_child_nodes(node), exits)
        if is_found:
            return True
    return False
