"""The agent's verdict on a scope, and what follows from it for the application's own error or response.

`participant/sdk/vectors/endings.json` has the cases, which are the same in every language.
"""

from dataclasses import dataclass
from typing import Literal

from ._agent import Reply
from ._errors import REPEATED_BY_PROXIES, AbortedError, from_reply

# With these, the work has seen only a symptom, and may have taken it for a reason to refuse the request.
OVERRIDING_REASONS = ("overlap", "deadlock", "sibling")


@dataclass(frozen=True)
class Ending:
    """The reply to `end`."""

    error: Literal["retry", "failed", "in_doubt"] | None
    reason: str | None
    failure: AbortedError | None
    ran_step: bool
    headers: list[tuple[str, str]]

    @staticmethod
    def parse(reply: Reply) -> Ending:
        return Ending(
            error=reply.get("error"),
            reason=reply.get("reason"),
            failure=from_reply(reply) if "error" in reply else None,
            ran_step=reply.get("ran_step", False),
            headers=list(reply.get("headers", {}).items()),
        )

    @property
    def knows_cause(self) -> bool:
        return self.error == "retry" or self.reason is not None

    def choose_error(self, own: BaseException) -> BaseException:
        """Keep the application's own error, unless the agent knows more about it."""
        if self.failure is None or not self.knows_cause:
            return own
        self.failure.__cause__ = own
        return self.failure

    def replaces_response(self, status: int) -> bool:
        """Return whether the failure takes the place of a response with which a view has reported one of its own."""
        if self.reason in OVERRIDING_REASONS:
            return True
        # Frameworks respond with 500 to any exception that they do not know.
        if status == 500:
            return self.knows_cause
        return self.ran_step and status in REPEATED_BY_PROXIES
