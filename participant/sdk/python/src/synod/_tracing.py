"""Propagates the W3C trace context, if the application has imported OpenTelemetry."""

import contextlib
import sys
from collections.abc import Iterator, Mapping


def trace_headers() -> dict[str, str]:
    """Return the W3C trace context, if the application uses OpenTelemetry."""
    headers: dict[str, str] = {}
    if propagate := sys.modules.get("opentelemetry.propagate"):
        propagate.inject(headers)
    return {name: value for name, value in headers.items() if name in ("traceparent", "tracestate")}


@contextlib.contextmanager
def continue_trace(headers: Mapping[str, str]) -> Iterator[None]:
    if not (propagate := sys.modules.get("opentelemetry.propagate")):
        yield
        return
    context = sys.modules["opentelemetry.context"]
    token = context.attach(propagate.extract(headers))
    try:
        yield
    finally:
        context.detach(token)
