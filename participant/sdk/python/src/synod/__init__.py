"""Distributed transactions, steps and messages, through `synod agent`.

The integrations are modules of their own, such as `synod.sqlalchemy` and `synod.httpx`. To add one, see
`synod.integration`.
"""

from ._client import AsyncClient, Client
from ._context import in_scope, share
from ._database import outside
from ._errors import (
    AbortedError,
    BarrierError,
    DeadlineExceededError,
    InDoubtError,
    OverlapError,
    PermanentError,
    RetryableError,
    SynodError,
    UsageError,
)
from ._guard import declare_local
from ._outcome import Outcome
from ._publish import OutgoingMessage
from ._reply import Message
from ._steps import AsyncStep, Step, StepContext
from ._transaction import AsyncCall, AsyncTransaction, Call, Transaction
from ._versions import allow_untested_versions

__all__ = [
    "AbortedError",
    "AsyncCall",
    "AsyncClient",
    "AsyncStep",
    "AsyncTransaction",
    "BarrierError",
    "Call",
    "Client",
    "DeadlineExceededError",
    "InDoubtError",
    "Message",
    "Outcome",
    "OutgoingMessage",
    "OverlapError",
    "PermanentError",
    "RetryableError",
    "Step",
    "StepContext",
    "SynodError",
    "Transaction",
    "UsageError",
    "allow_untested_versions",
    "declare_local",
    "in_scope",
    "outside",
    "share",
]
