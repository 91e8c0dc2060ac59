"""Recognizes the loop of a background task in its source code. Python's bytecode for loops differs in each version."""

import ast
import asyncio
import functools
import linecache
from types import FrameType


def is_in_background_loop() -> bool:
    """Return whether the function with which the running task was started is in an open-ended loop."""
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return is_in_loop(getattr(task.get_coro(), "cr_frame", None) if task else None)


def is_in_loop(frame: FrameType | None) -> bool:
    """Return whether a function is in a `while` loop, or is getting an item of `iter(function, sentinel)`."""
    return frame is not None and frame.f_lineno in _lines_in_loops(frame.f_code.co_filename)


@functools.cache
def _lines_in_loops(file_name: str) -> frozenset[int]:
    try:
        module = ast.parse("".join(linecache.getlines(file_name)))
    except SyntaxError:
        # The file has changed since it was imported.
        return frozenset()
    lines: set[int] = set()
    for node in ast.walk(module):
        match node:
            case ast.While():
                lines.update(range(node.lineno, (node.end_lineno or node.lineno) + 1))
            case ast.For(iter=ast.Call(func=ast.Name(id="iter"), args=[_, _])):
                lines.add(node.lineno)
    return frozenset(lines)
