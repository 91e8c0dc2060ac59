"""An adapter that makes each request inside a transaction a call of it.

Mount it for the services that `join`: `session.mount("http://inventory/", Adapter())`.
"""

from typing import Any

import requests
from requests.adapters import HTTPAdapter

from . import Transaction
from .integration import in_transaction, require_version

__all__ = ["Adapter"]

require_version("requests", requests.__version__, minimum=(2, 32))

_OUTAGES = (requests.ConnectionError, requests.exceptions.ChunkedEncodingError)


class Adapter(HTTPAdapter):
    def send(self, request: requests.PreparedRequest, *args: Any, **kwargs: Any) -> requests.Response:
        if not in_transaction():
            return super().send(request, *args, **kwargs)
        with Transaction.current().call(str(request.method), str(request.url), retry_on=_OUTAGES) as call:
            # A redirect would inherit the original's headers.
            copy = request.copy()
            copy.headers.update(call.headers)
            limits = kwargs.get("timeout")
            limits = limits if isinstance(limits, tuple) else (limits, limits)
            kwargs["timeout"] = tuple(min(limit or call.timeout, call.timeout) for limit in limits)
            try:
                response = super().send(copy, *args, **kwargs)
            except requests.ConnectionError as error:
                # The cause shows whether the connection was refused. With retries, an earlier request may have arrived.
                if self.max_retries.total == 0:
                    error.__cause__ = error.__context__
                raise
            _ = response.content
            call.complete(response.status_code, response.headers)
        return response
