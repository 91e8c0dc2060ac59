"""What follows from the agent's reply to `end` for the application's own error or response.

`participant/sdk/vectors/endings.json` has the cases, which are the same in every language.
"""

from ._errors import REPEATED_BY_PROXIES, from_reply
from ._reply import Reply

# With these, the work has seen only a symptom, and may have taken it for a reason to refuse the request.
OVERRIDING_REASONS = ("overlap", "deadlock", "sibling")


def choose_error(ending: Reply, own: BaseException) -> BaseException:
    """Keep the application's own error, unless the agent knows more about it."""
    if not _knows_cause(ending):
        return own
    failure = from_reply(ending)
    failure.__cause__ = own
    return failure


def replaces_response(ending: Reply, status: int) -> bool:
    """Return whether the failure takes the place of a response with which a view has reported one of its own."""
    if ending.reason in OVERRIDING_REASONS:
        return True
    # Frameworks respond with 500 to any exception that they do not know.
    if status == 500:
        return _knows_cause(ending)
    return bool(ending.ran_step) and status in REPEATED_BY_PROXIES


def _knows_cause(ending: Reply) -> bool:
    return ending.error == "retry" or ending.reason is not None
