"""Runs the agent's scripts on a branch's connection, and decides whether that connection can be reused."""

import contextlib
import logging
import random
import time

from ._context import is_managing_branch, setting
from ._database import Branch
from ._guard import beginning_branch
from ._reply import Scripts
from ._slots import Slot

logger = logging.getLogger("synod")

# After this many seconds, a connection that has not rolled back is closed instead.
ROLLBACK_TIMEOUT = 5.0


class Enlistment:
    def __init__(self, branch: Branch, slot: Slot | None) -> None:
        self.branch = branch
        # The agent's name for the database.
        self.database = ""
        self.end_script: list[str] = []
        self.receipt: str | None = None
        # Whether the branch is prepared, or a handler's has committed. Its ORM's objects then wait for the outcome.
        self.has_ended = False
        self._slot = slot
        # Empty until the branch begins.
        self._scripts = Scripts(database="", engine="", begin=[], end=[])

    async def begin(self, scripts: Scripts) -> None:
        self._scripts = scripts
        self.end_script = scripts.end
        self.branch.must_destroy = True
        self.branch._database_name = self.database
        self.branch._holds_connection = True
        with setting(is_managing_branch, True), setting(beginning_branch, self.branch):
            opening = await self.branch.begin()
            await self._run([*opening, *scripts.begin])

    async def end(self) -> None:
        query = self._scripts.receipt
        if query and self._joins_statements:
            self.receipt = await self._run([*self.end_script, self.branch.receipt_statement(query)])
        else:
            await self._run(self.end_script)
        self.has_ended = True

    async def close(self) -> None:
        """Give up the connection, and roll the branch back unless it has ended. Errors are only logged."""
        try:
            with setting(is_managing_branch, True):
                try:
                    if self._is_in_xa_transaction:
                        await self._roll_back_xa()
                finally:
                    self.branch._holds_connection = False
                    await self.branch.close(failed=not self.has_ended)
        except Exception:
            logger.debug("cannot close the branch; the agent will finish it", exc_info=True)
        finally:
            if self._slot:
                self._slot.release()

    async def abandon(self) -> None:
        """Free the slot and the connection of a hung handler. `close` still follows if the handler returns."""
        self.branch.must_destroy = True
        try:
            with setting(is_managing_branch, True):
                await self.branch.abandon()
        except Exception:
            logger.warning("cannot take a connection from a hung handler", exc_info=True)
        finally:
            if self._slot:
                self._slot.release()

    @property
    def may_have_statements(self) -> bool:
        return self.branch._has_statements or not self.branch._reports_statements

    @property
    def _joins_statements(self) -> bool:
        return self._scripts.compound or self.branch.allows_multi_statements

    @property
    def _is_in_xa_transaction(self) -> bool:
        return self._scripts.engine == "mysql" and not self.has_ended

    async def _roll_back_xa(self) -> None:
        branch = self.branch
        may_be_running = branch.must_destroy or branch.is_shared
        branch.must_destroy = True
        if may_be_running or not self._scripts.rollback:
            return
        ends_at = time.monotonic() + ROLLBACK_TIMEOUT
        first, *rest = self._scripts.rollback
        with contextlib.suppress(Exception):
            await branch.run(first, timeout=ROLLBACK_TIMEOUT)
        # A signal handler can interrupt a driver between a statement and its reply. It then reads each reply one late.
        nonce = str(random.getrandbits(30))
        branch.must_destroy = await self._run([*rest, f"SELECT {nonce}"], ends_at) != nonce

    async def _run(self, script: list[str], ends_at: float | None = None) -> str | None:
        """Run a script, in one round trip if possible. Return the value of its last row."""
        if script and self._joins_statements:
            joined = ";".join(script)
            script = [f"BEGIN NOT ATOMIC {joined}; END" if self._scripts.compound else joined]
        value = None
        self.branch.must_destroy = True
        with setting(is_managing_branch, True):
            for sql in script:
                timeout = None if ends_at is None else ends_at - time.monotonic()
                value = await self.branch.run(sql, timeout=timeout)
        self.branch.must_destroy = False
        return value
