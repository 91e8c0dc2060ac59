"""The interfaces for adding a library. The built-in integrations import only public modules.

- **A database library** creates a `Database` for each registered pool, and implements `Branch`. See `synod.psycopg`.
  `synod.libpq` runs the scripts on psycopg, and `synod.mysql` on the MySQL drivers. It publishes a `Publication`.
  For the test mode, it uses `stand_in`.
- **A server framework** creates an `IncomingRequest` for each request, and finds out with `mark_of` whether its view
  joins. See `synod.wsgi`, and `synod.flask` for `check_views` and `add_status_reader`.
- **An HTTP or RPC client** wraps a request in `synod.Transaction.call` if it is `in_transaction`. See `synod.requests`.

Blocking and async libraries share these interfaces. With a `synod.Client` their coroutines never suspend, and
`run_blocking` completes them without an event loop.
"""

from ._context import current_owner, in_transaction, lend_scope
from ._database import Branch, Database, EngineName, Hook, check_object_saved, on_object_created, reject_in_scope
from ._guard import claim_connection
from ._hooks import wait_for_hooks
from ._incoming import CONTEXT_HEADER, REQUEST_HEADERS, IncomingRequest, RouteList, Verdict
from ._io import run as run_blocking
from ._marks import ViewMark, check_views, mark_of
from ._patching import wrap_method
from ._publish import Publication, PublishManyOptions, PublishOptions
from ._request_threads import reserve_threads_for_calls
from ._responses import add_status_reader
from ._routines import FunctionCalls
from ._savepoints import Savepoint, watch_savepoints
from ._sql import may_write, unknown_functions
from ._stand_in import StandIn, stand_in
from ._versions import require_interfaces, require_tested_version, require_version

__all__ = [
    "CONTEXT_HEADER",
    "REQUEST_HEADERS",
    "Branch",
    "Database",
    "EngineName",
    "FunctionCalls",
    "Hook",
    "IncomingRequest",
    "Publication",
    "PublishManyOptions",
    "PublishOptions",
    "RouteList",
    "Savepoint",
    "StandIn",
    "Verdict",
    "ViewMark",
    "add_status_reader",
    "check_object_saved",
    "check_views",
    "claim_connection",
    "current_owner",
    "in_transaction",
    "lend_scope",
    "mark_of",
    "may_write",
    "on_object_created",
    "reject_in_scope",
    "require_interfaces",
    "require_tested_version",
    "require_version",
    "reserve_threads_for_calls",
    "run_blocking",
    "stand_in",
    "unknown_functions",
    "wait_for_hooks",
    "watch_savepoints",
    "wrap_method",
]
