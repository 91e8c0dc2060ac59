"""Synod's variables, and the agent's addresses. See `participant/sdk/addresses.json`."""

import os
import re
from urllib.parse import unquote

from ._errors import UsageError
from ._io import Endpoint

_BYTE_ORDER_MARK = "\ufeff"
_MAX_PORT = 65535

# A URL parser would misread a token with a slash or a colon.
_UNIX_ADDRESS = re.compile(r"unix://(/.+)", re.IGNORECASE)
_NETWORK_ADDRESS = re.compile(r"(?:tcp://(.+)@|tls://)(?:\[([^\s\]]+)\]|([^\s/:@]+)):(\d{1,5})/?", re.IGNORECASE)


def variable(name: str) -> str:
    """Return a variable's value, which is empty if it is unset.

    An env file's byte order mark ends up in the name of its first variable.
    """
    return _clean(os.environ.get(name) or os.environ.get(_BYTE_ORDER_MARK + name) or "")


def parse_addresses(text: str, setting: str) -> list[Endpoint]:
    """Parse a list. An address with neither a path nor a token needs TLS.

    An error names the setting, and omits the value, which may have a token.
    """
    subject = f"the agent's address in {setting}"
    if "?" in text or "#" in text:
        raise UsageError(f"{subject} takes no parameters; for TLS, use tls://HOST:PORT")
    addresses = [address for address in map(_clean, text.split(",")) if address]
    endpoints = [endpoint for endpoint in map(_parse_address, addresses) if endpoint]
    if not endpoints or len(endpoints) < len(addresses):
        raise UsageError(f"{subject} must be unix:///PATH, tcp://TOKEN@HOST:PORT or tls://HOST:PORT")
    return endpoints


def _parse_address(text: str) -> Endpoint | None:
    if match := _UNIX_ADDRESS.fullmatch(text):
        return Endpoint(path=unquote(match[1]))
    if match := _NETWORK_ADDRESS.fullmatch(text):
        token, host, port = match[1], match[2] or match[3], int(match[4])
        if 0 < port <= _MAX_PORT:
            return Endpoint(host=host, port=port, token=unquote(token) if token else None)
    return None


def _clean(value: str) -> str:
    """Remove what a file can leave in a value: byte order marks, line endings, and surrounding whitespace."""
    return re.sub(f"[{_BYTE_ORDER_MARK}\r\n]", "", value).strip()
