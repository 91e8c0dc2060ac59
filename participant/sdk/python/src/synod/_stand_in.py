"""The seam through which `synod.testing.TestMode` replaces the agent. Nothing else fills it."""

# ruff: noqa: UP037
# Public functions quote the names that only type checkers import, because `inspect.signature` evaluates the others.

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from ._agent import Agent, Channel
    from ._database import Database
    from ._publish import PublishOptions

Completion = Callable[[bool], Awaitable[None]]
"""Commits a local transaction if its argument is true, and otherwise rolls it back."""


class StandIn(Protocol):
    """What an integration needs in test mode, where a branch has the engine `"local"` and is never prepared."""

    def redirection(self, database: "Database[Any]") -> Any:
        """Return what the test has passed in place of a database's pool, or None."""

    def hold(self, completion: Completion) -> Completion:
        """Call `completion` once the current scope's outcome is known. The result calls it earlier, instead."""

    def record(self, topic: str, body: object, options: "PublishOptions") -> Callable[[], None]:
        """Record a published message. Call the result if its local transaction or savepoint rolls back."""

    def is_mock(self, value: object) -> bool:
        """Return whether a pool or a connection is a mock, which must be passed through."""

    async def enlist_mock(self) -> None:
        """Let a mock count as the current scope's database."""

    def _connect(self, agent: Agent) -> Channel: ...


# The test modes that are on, innermost last. This is global, because servers and test clients start their own threads.
stand_ins: list[StandIn] = []


def stand_in() -> StandIn | None:
    """Return what replaces the agent in test mode, or None."""
    return stand_ins[-1] if stand_ins else None
