import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from ._reply import Reply

MISTAKES = "https://synod.example/blob/main/coordinator/docs/develop/python/mistakes.md"


class SynodError(Exception):
    """The base of this package's errors. `status` is the HTTP status with which to report it."""

    status = 500


class AbortedError(SynodError):
    """The transaction, call or request has failed, and none of its enlisted work takes effect."""


class RetryableError(AbortedError):
    """The cause is a conflict or an outage, so a new transaction may succeed.

    Raise it in a consumer, or make it the cause of another exception, to retry the message without spending an attempt.
    """

    status = 503
    reason: Literal["deadlock", "overload"] | None = None
    """Set if Synod has aborted the transaction to resolve a deadlock, or because a pool's queue was too long."""


class DeadlineExceededError(AbortedError):
    """The work outlasted its deadline."""

    status = 504


class HungHandlerError(DeadlineExceededError):
    """A job was rejected, because its handler is still running past its timeout. No application code gets this."""


class OverlapError(AbortedError):
    """The transaction used a database in two branches, and one of them could have missed the other's writes.

    This is a mistake in the program, and the message names both routes and the remedies. No retry helps, and the
    transaction cannot commit even if the error is caught or the call is discarded.
    """


class BarrierError(AbortedError):
    """A barrier rejected a request: `reason` is cancelled, confirmed, not_tried, mismatch or expired."""

    status = 409

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class InDoubtError(SynodError):
    """The transaction may have committed. Pass `gtid` to `Client.resolve` before repeating the work.

    A barrier's local transaction has no gtid. Repeat its request instead, which is safe.
    """

    def __init__(self, message: str, gtid: str | None = None) -> None:
        super().__init__(message)
        self.gtid = gtid

    def __reduce__(self) -> tuple[Any, ...]:
        """Keep the gtid when a task queue or a process pool pickles the error."""
        return type(self), (str(self), self.gtid)


class UsageError(SynodError):
    """The application did something that could break atomicity."""


class PermanentError(Exception):
    """Raise this in a consumer, confirm or cancel to make its message a dead letter at once."""


def not_in_transaction(action: str) -> str:
    """Return the message for a handler that has tried what only a global transaction can do."""
    return (
        f"a plain consumer or a barrier is not part of a global transaction, and cannot {action}; "
        "declare the consumer with `transactional=True`"
    )


def unwrap(error: BaseException | None) -> SynodError | None:
    """Return the first of Synod's errors among an exception and its causes."""
    for cause in causes(error):
        if isinstance(cause, SynodError):
            return cause
        if isinstance(cause, BaseExceptionGroup):
            # One task's retryable error must not hide that another's transaction may have committed.
            members = [unwrap(member) for member in cause.exceptions]
            statuses = {member.status if member else None for member in members}
            return members[0] if len(statuses) == 1 else None
    return None


def from_reply(reply: Reply) -> AbortedError:
    message, reason = reply.message, reply.reason
    error: AbortedError
    if reason == "overlap":
        error = OverlapError(message)
    elif reply.error == "retry":
        error = RetryableError(message)
        if reason in ("deadlock", "overload"):
            error.reason = reason
    elif reason == "deadline":
        error = DeadlineExceededError(message)
    elif reason in ("cancelled", "confirmed", "not_tried", "mismatch", "expired"):
        error = BarrierError(message, reason)
    else:
        error = AbortedError(message)
    error.status = reply.status
    return error


def in_doubt_from_reply(reply: Reply) -> InDoubtError:
    error = InDoubtError(reply.message)
    error.status = reply.status
    return error


REPEATED_BY_PROXIES = (502, 503, 504)


def after_step(error: BaseException) -> None:
    """Change the status of an error that follows a step, so that no proxy runs the step again."""
    reported = unwrap(error)
    if reported and reported.status in REPEATED_BY_PROXIES:
        reported.status = 500


def is_in_doubt(error: BaseException) -> bool:
    """Return whether an exception, or a member of a group, reports a transaction that may have committed."""
    if isinstance(error, ExceptionGroup):
        return error.subgroup(InDoubtError) is not None
    return isinstance(error, InDoubtError)


def is_unsent(error: BaseException) -> bool:
    """Return whether a request has failed because no connection could be opened."""
    return any(_type_name(cause) in _FAILED_CONNECTS for cause in causes(error))


def is_checkout_timeout(error: BaseException) -> bool:
    return any(_type_name(cause) in _CHECKOUT_TIMEOUTS for cause in causes(error))


@dataclass(frozen=True)
class DatabaseFailure:
    """A driver's error, without the frames that the exception holds."""

    text: str
    fields: dict[str, Any]

    @staticmethod
    def of(error: BaseException) -> DatabaseFailure | None:
        code = _code_of(error)
        if code is None:
            return None
        fields = {"code": code, "retryable": code in _MYSQL_CONNECTION_ERRORS}
        # psycopg has the names in `diag`. SQLAlchemy's copy of an error of asyncpg has only the code.
        for cause in causes(error):
            for field in ("table", "constraint"):
                if name := getattr(getattr(cause, "diag", cause), f"{field}_name", None):
                    fields[field] = name
        is_mysql = _type_name(error)[0] in _MYSQL_DRIVERS
        return DatabaseFailure(str(error.args[-1] if is_mysql else error), fields)

    def position_in(self, message: str) -> int | None:
        """Return where a message begins to quote this error, or any part of it that is too long for a coincidence."""
        length = min(_MIN_QUOTE_LENGTH, len(self.text))
        starts = range(len(message) - length + 1) if length else ()
        return next((start for start in starts if message[start : start + length] in self.text), None)


def describe(error: BaseException, earlier: Sequence[DatabaseFailure] = ()) -> dict[str, Any]:
    """Return an error as the agent takes it. The agent classifies a database's codes.

    `earlier` has the scope's errors from its drivers, whose text the application may have copied without the cause.
    """
    message = _message_of(error)
    described: dict[str, Any] = {"message": message, "permanent": isinstance(error, PermanentError)}
    if isinstance(error, HungHandlerError):
        described["timed_out"] = True
    *_, root = causes(error)
    # Only the root counts, because a `UsageError` also reports that the work has ignored a conflict.
    if isinstance(root, UsageError):
        described["misuse"] = True
    if any(map(is_in_doubt, causes(error))):
        described["in_doubt"] = True
    failures = [*filter(None, map(DatabaseFailure.of, _handled_before(error))), *reversed(earlier)]
    quotes = [(start, failure) for failure in failures if (start := failure.position_in(message)) is not None]
    own_message = message[: min((start for start, _ in quotes), default=None)]
    own_fields = {} if _is_from_database_library(error) else {"own_message": own_message}
    for cause in causes(error):
        if isinstance(cause, RetryableError) and cause.reason == "overload":
            described["overloaded"] = True
        if isinstance(cause, SynodError):
            return described | {"message": own_message, "retryable": isinstance(cause, RetryableError)}
        # A deadlock removes MySQL's savepoints, so the rollback to one fails, and hides it.
        if _code_of(cause) == _MYSQL_NO_SUCH_SAVEPOINT and cause.__context__:
            return describe(cause.__context__, earlier)
        if failure := DatabaseFailure.of(cause):
            return described | failure.fields | own_fields
        if _type_name(cause) in _OUTAGES or getattr(cause, "connection_invalidated", False):
            described["retryable"] = True
    return described | quotes[0][1].fields | own_fields if quotes else described


def quote(error: BaseException, earlier: Sequence[DatabaseFailure]) -> str:
    """Return an error's text for the message of another error, which has no `code`.

    A database's message can contain parameters. The agent needs it to classify an error, and hides it only with a code.
    """
    described = describe(error, earlier)
    if "code" in described:
        return f"{described.get('own_message', type(error).__name__).rstrip(': ')}: database error {described['code']}"
    return str(described["message"])


def _message_of(error: BaseException) -> str:
    # Further lines hold SQL parameters and rows, which operators must not see. Nor may they see a request's path.
    summary = str(error).partition("\n")[0][:500].encode(errors="replace").decode()
    if isinstance(error, SynodError):
        return summary
    return f"{type(error).__name__}: {_BARE_PATH.sub('/…', summary)}"


def _code_of(error: BaseException) -> str | None:
    number = error.args[0] if _type_name(error)[0] in _MYSQL_DRIVERS and error.args else None
    code = number if isinstance(number, int) else getattr(error, "sqlstate", getattr(error, "pgcode", None))
    return str(code) if code else None


def _is_from_database_library(error: BaseException) -> bool:
    return any(f"{type(error).__module__}.".startswith(f"{library}.") for library in _DATABASE_LIBRARIES)


def _handled_before(error: BaseException) -> Iterator[BaseException]:
    """Yield an error's causes, including those that it has without `from`, or that `from None` hides."""
    for _ in range(_MAX_CAUSES):
        earlier = error.__cause__ or error.__context__
        if earlier is None:
            return
        yield earlier
        error = earlier


_MAX_CAUSES = 16
_MIN_QUOTE_LENGTH = 20
# The agent removes the path of a whole URL, but urllib3 quotes only the path.
_BARE_PATH = re.compile(r"(?<=url: )/\S*")

_MYSQL_DRIVERS = ("pymysql", "MySQLdb", "asyncmy")
_DATABASE_LIBRARIES = (*_MYSQL_DRIVERS, "asyncpg", "django.db", "psycopg", "psycopg2", "psycopg_pool", "sqlalchemy")
_MYSQL_NO_SUCH_SAVEPOINT = "1305"
_MYSQL_CONNECTION_ERRORS = ("2002", "2003", "2006", "2013")

# By name, because no driver is required.
_OUTAGES = (
    ("asyncpg", "TargetServerAttributeNotMatched"),
    ("builtins", "ConnectionRefusedError"),
    ("psycopg", "ConnectionTimeout"),
    ("psycopg", "OperationalError"),
    ("psycopg_pool", "PoolTimeout"),
    ("sqlalchemy", "TimeoutError"),
)
_CHECKOUT_TIMEOUTS = (("builtins", "TimeoutError"), ("psycopg_pool", "PoolTimeout"), ("sqlalchemy", "TimeoutError"))
_FAILED_CONNECTS = (("builtins", "ConnectionRefusedError"), ("httpx", "ConnectError"))


def _type_name(error: BaseException) -> tuple[str, str]:
    return type(error).__module__.partition(".")[0], type(error).__name__


def causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(_MAX_CAUSES):
        if error is None:
            return
        yield error
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__
