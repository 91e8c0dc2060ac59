"""What an initiator knows about its transaction."""

from dataclasses import dataclass
from typing import Literal

Outcome = Literal["committed", "aborted", "in_doubt"]


@dataclass
class Progress:
    """Shared by all attempts of a transaction, so that an earlier one cannot report an abort while a retry commits."""

    # The gtid of the latest attempt.
    gtid: str = ""
    # None until the commit is requested, and again once an agent has reported that attempt as aborted.
    outcome: Outcome | None = None
    is_visible: bool = False

    def finish(self) -> None:
        """Record that no further attempt or request to commit will follow."""
        if self.outcome is None:
            self.outcome = "aborted"
