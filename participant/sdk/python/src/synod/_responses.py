"""Recognizes a `transactional` function that reports its failure by returning an error response."""

from collections.abc import Callable
from http import HTTPStatus

from ._marks import ViewMark

StatusReader = Callable[[ViewMark, object], int | None]

_readers: list[StatusReader] = []


class ErrorResponse(Exception):
    """Aborts a transaction whose function has returned an error response. Its caller still gets that response."""

    def __init__(self, response: object, status: int) -> None:
        super().__init__(f"status {status}")
        self.response = response


def add_status_reader(reader: StatusReader) -> None:
    """Make a framework's error responses abort the `transactional` function that returns them.

    `reader(mark, result)` returns the status, or None unless the result is certainly a response of that framework.
    No reader is needed if a response has a `status_code` and is itself a WSGI or ASGI application, as in Starlette.
    """
    _readers.append(reader)


def check_result(mark: ViewMark, result: object) -> None:
    for reader in (*_readers, _status_of_application):
        status = reader(mark, result)
        if status is not None and status >= HTTPStatus.BAD_REQUEST:
            raise ErrorResponse(result, status)


def _status_of_application(mark: ViewMark, result: object) -> int | None:
    # An HTTP client's response and a database row can have a `status_code` too, but they are not callable.
    status = getattr(result, "status_code", None) if callable(result) else None
    return status if isinstance(status, int) else None
