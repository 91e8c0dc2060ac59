"""Finds the work that a savepoint's rollback has not undone.

A savepoint covers one database, but the application expects its rollback to undo the whole block. So each call, try,
hook and write is an *effect* of the savepoints that are open around it. A rollback drops the hooks. The agent gets the
other effects, and fails the scope if one of them would commit.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

from ._context import Membership, membership, suspended
from ._errors import UsageError

# Apart from `hooks`, these are the fields of `undone` in the agent protocol.
EffectKind = Literal["calls", "steps", "databases", "hooks"]


@dataclass(eq=False)
class Effect:
    kind: EffectKind
    # The id of a call or a try, or the agent's name for a database.
    name: str
    # Whether a savepoint around it was rolled back.
    is_abandoned: bool = False
    # Whether it is a write, and such a savepoint was in the same database.
    is_reverted: bool = False


@dataclass(eq=False)
class Savepoint:
    """An open savepoint, or a library's block that stands for one."""

    _log: SavepointLog
    _database: object
    _member: Membership | None
    # Each effect, with the database of a write.
    _effects: dict[Effect, object] = field(default_factory=dict)
    _has_overlapped: bool = False

    def roll_back(self) -> None:
        """Report a rollback to this savepoint, which stays open."""
        self._log.roll_back(self)

    def release(self) -> None:
        """Report the end of this savepoint."""
        self._log.release(self)


class SavepointLog:
    """The savepoints of one scope, in all of its databases and tasks."""

    def __init__(self, prevent_commit: Callable[[BaseException], None]) -> None:
        self._prevent_commit = prevent_commit
        self._open: list[Savepoint] = []
        self._abandoned: dict[Effect, None] = {}
        # One effect stands for all writes to a database while the same savepoints are open.
        self._writes: dict[tuple[object, ...], Effect] = {}
        # The savepoints in which each piece of shared work that is still running was started.
        self._shared_work: dict[object, tuple[Savepoint, ...]] = {}

    def begin(self, database: object) -> Savepoint:
        savepoint = Savepoint(self, database, _caller())
        self._open.append(savepoint)
        return savepoint

    def release(self, savepoint: Savepoint) -> None:
        if savepoint in self._open:
            self._open.remove(savepoint)
        self._writes.clear()

    def roll_back(self, savepoint: Savepoint) -> None:
        has_running_work = any(savepoint in enclosing for enclosing in list(self._shared_work.values()))
        if savepoint._has_overlapped or has_running_work:
            message = (
                "a savepoint that overlapped with shared work was rolled back, which may have undone another task's "
                "writes; use the savepoint before or after that work"
            )
            self._prevent_commit(UsageError(message))
        self._writes.clear()
        for effect, database in list(savepoint._effects.items()):
            effect.is_abandoned = True
            effect.is_reverted |= database is savepoint._database
            self._abandoned[effect] = None

    def enclosing(self) -> tuple[Savepoint, ...]:
        """Return the open savepoints that the caller has begun, or in which its shared work was started."""
        member = _caller()
        inherited = member.savepoints if member else ()
        return tuple(each for each in list(self._open) if each._member is member or each in inherited)

    def on_share_begin(self, ticket: object) -> tuple[Savepoint, ...]:
        enclosing = self._shared_work[ticket] = self.enclosing()
        return enclosing

    def on_share_end(self, ticket: object) -> None:
        self._shared_work.pop(ticket, None)

    def on_use(self, database: object) -> None:
        """Record that the caller uses a database, where the rollback of another task's savepoint would affect it."""
        if self._open:
            enclosing = self.enclosing()
            for savepoint in list(self._open):
                savepoint._has_overlapped |= savepoint._database is database and savepoint not in enclosing

    def record(self, kind: EffectKind, name: str = "", database: object = None) -> Effect:
        effect = Effect(kind, name)
        for savepoint in self.enclosing():
            savepoint._effects[effect] = database
        return effect

    def record_write(self, database: object, name: str) -> None:
        if self._open and (key := (database, *self.enclosing())) not in self._writes:
            self._writes[key] = self.record("databases", name, database)

    def undone(self) -> dict[str, list[str]]:
        """Return the field `undone` of the request `end`."""
        names: dict[str, dict[str, None]] = {}
        for effect in list(self._abandoned):
            if effect.kind != "hooks" and not effect.is_reverted:
                names.setdefault(effect.kind, {})[effect.name] = None
        return {kind: list(unique) for kind, unique in names.items()}


def watch_savepoints() -> Callable[[], bool]:
    """Call this when a library accepts an after-commit hook. Skip the hook if the result then returns true.

    It does so once any savepoint of the scope that is open around the caller has been rolled back.
    """
    member = membership.get()
    if member is None:
        return lambda: False
    effect = member.scope.savepoints.record("hooks")
    return lambda: effect.is_abandoned


def _caller() -> Membership | None:
    return membership.get() or suspended.get()
