"""Transports that make each request inside a transaction a call of it: `httpx.Client(transport=Transport())`.

The service that is called must `join`. Use another client for those that do not.
"""

import httpx

from . import AsyncCall, AsyncTransaction, Call, Transaction
from .integration import in_transaction, require_version

__all__ = ["AsyncTransport", "Transport"]

require_version("httpx", httpx.__version__, minimum=(0, 28))

_OUTAGES = (httpx.NetworkError, httpx.RemoteProtocolError)


class Transport(httpx.BaseTransport):
    def __init__(self, transport: httpx.BaseTransport | None = None) -> None:
        self._transport = transport or httpx.HTTPTransport()

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        if not in_transaction():
            return self._transport.handle_request(request)
        with Transaction.current().call(request.method, str(request.url), retry_on=_OUTAGES) as call:
            response = self._transport.handle_request(_with_context(request, call))
            assert isinstance(response.stream, httpx.SyncByteStream)
            try:
                body = b"".join(response.stream)
            finally:
                response.close()
            call.complete(response.status_code, response.headers)
        return _buffered(response, body)

    def close(self) -> None:
        self._transport.close()


class AsyncTransport(httpx.AsyncBaseTransport):
    def __init__(self, transport: httpx.AsyncBaseTransport | None = None) -> None:
        self._transport = transport or httpx.AsyncHTTPTransport()

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        if not in_transaction():
            return await self._transport.handle_async_request(request)
        async with AsyncTransaction.current().call(request.method, str(request.url), retry_on=_OUTAGES) as call:
            response = await self._transport.handle_async_request(_with_context(request, call))
            assert isinstance(response.stream, httpx.AsyncByteStream)
            try:
                body = b"".join([chunk async for chunk in response.stream])
            finally:
                await response.aclose()
            await call.complete(response.status_code, response.headers)
        return _buffered(response, body)

    async def aclose(self) -> None:
        await self._transport.aclose()


def _with_context(request: httpx.Request, call: Call | AsyncCall) -> httpx.Request:
    """Return a copy, because a redirect would inherit the original's headers."""
    limits = request.extensions.get("timeout", {})
    timeouts = {name: min(limits.get(name) or call.timeout, call.timeout) for name in httpx.Timeout(0).as_dict()}
    copy = httpx.Request(
        request.method,
        request.url,
        headers=request.headers,
        stream=request.stream,
        extensions={**request.extensions, "timeout": timeouts},
    )
    copy.headers.update(call.headers)
    return copy


def _buffered(response: httpx.Response, body: bytes) -> httpx.Response:
    return httpx.Response(
        response.status_code,
        headers=response.headers,
        stream=httpx.ByteStream(body),
        extensions=response.extensions,
    )
