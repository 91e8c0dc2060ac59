"""The integration for Django, on PostgreSQL with psycopg 3."""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Unpack

import django
from django.conf import settings
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.utils import CursorWrapper
from django.db.models import Model, QuerySet, signals
from django.db.models.deletion import Collector
from django.http import HttpRequest, HttpResponse, HttpResponseBase
from django.urls import URLResolver, get_resolver

from . import UsageError, in_scope
from .integration import (
    CONTEXT_HEADER,
    REQUEST_HEADERS,
    Branch,
    Database,
    Hook,
    IncomingRequest,
    PublishOptions,
    Verdict,
    ViewMark,
    add_status_reader,
    check_object_saved,
    check_views,
    mark_of,
    on_object_created,
    publish_statement,
    reject_in_scope,
    require_version,
    run_blocking,
)

__all__ = ["SynodMiddleware", "publish", "register"]

# No public interface reports the first use of a connection, or hands over its `on_commit` hooks.
require_version("Django", django.__version__, minimum=(5, 2), below=(7, 0))

# The default `min_size` of psycopg's pool, which is also its limit if it has no `max_size`.
_DEFAULT_POOL_SIZE = 4

_OTHER_THREAD = (
    "a second thread used a Django database in a scope, but Django binds its connections to threads; "
    "run the queries in the thread that began the scope"
)

_databases: dict[str, "_RegisteredAlias"] = {}


def register(using: str = DEFAULT_DB_ALIAS, *, database: str | None = None) -> None:
    """Register a database, once, in `AppConfig.ready`. `database` is its name at the agent, if that has several.

    It then joins each scope that uses it, as if the scope were an `atomic` block. `on_commit` hooks run after the
    global commit.
    """
    connection: Any = connections[using]
    driver = connection.Database.__name__
    if connection.vendor != "postgresql" or driver != "psycopg":
        raise UsageError(f"Django on {connection.vendor} with {driver} is not supported; use PostgreSQL with psycopg 3")
    if not connection.settings_dict["AUTOCOMMIT"]:
        raise UsageError(f"the database {using!r} has `AUTOCOMMIT: False`, which is not supported; remove the setting")
    if using in _databases:
        raise UsageError(f"the database {using!r} is registered already; call `register` once, at startup")
    _databases[using] = _RegisteredAlias(using, database)
    _intercept_orm()
    _intercept_cursors()
    _intercept_backend(connection.__class__)


def publish(topic: str, body: object, *, using: str = DEFAULT_DB_ALIAS, **options: Unpack[PublishOptions]) -> None:
    """Publish a message if the current transaction commits. A body other than bytes or str is sent as JSON."""
    if using not in _databases:
        reject_in_scope(f"the database {using!r}, which lacks `synod.django.register`, was given to `publish`")
    is_mysql = connections[using].vendor == "mysql"
    with connections[using].cursor() as cursor:
        cursor.execute(*publish_statement("mysql" if is_mysql else "postgres", "%({})s", topic, body, options))


class SynodMiddleware:
    """Rejects a request that carries a transaction unless its view joins, and adds the vote to the response.

    List `synod.django.SynodMiddleware` last in `MIDDLEWARE`. At startup it checks the marks against `ROOT_URLCONF`.
    Set `SYNOD_ALLOW_UNROUTED_JOINS = True` if the process imports views that join, but that only another URLconf has.
    """

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        if not _databases:
            raise UsageError("no database would join a transaction; call `synod.django.register` in `AppConfig.ready`")
        allow_unrouted_joins = getattr(settings, "SYNOD_ALLOW_UNROUTED_JOINS", False)
        check_views(_views(get_resolver()), allow_unrouted_joins=allow_unrouted_joins)
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        headers = {name: request.headers[name] for name in REQUEST_HEADERS if name in request.headers}
        request.META.pop("HTTP_" + CONTEXT_HEADER.upper().replace("-", "_"), None)
        # `headers` is a cached copy of META.
        del request.headers
        incoming = IncomingRequest(str(request.method), headers, sees_marks=True, allows_async=False)
        vars(request)["_synod_request"] = incoming
        with incoming.activate():
            response = self._get_response(request)
            if not incoming.is_pending:
                return response
            verdict = run_blocking(incoming.finish(response.status_code))
        if verdict.error:
            return _problem_response(verdict)
        for name, value in verdict.headers:
            response[name] = value
        return response

    def process_view(self, request: HttpRequest, view: Any, *_: object) -> HttpResponse | None:
        incoming: IncomingRequest = vars(request)["_synod_request"]
        if mark_of(view):
            # The view's scope replaces ATOMIC_REQUESTS. This is the attribute that `non_atomic_requests` sets.
            vars(view)["_non_atomic_requests"] = {*getattr(view, "_non_atomic_requests", ()), *_databases}
        if not incoming.carries_transaction:
            return None
        handler_name = _handler_names(view).get(str(request.method).lower(), "")
        mark = mark_of(view) or mark_of(getattr(_view_class(view), handler_name, None))
        return None if mark and mark.joins else _problem_response(incoming.rejection())


def _views(resolver: URLResolver) -> Iterator[object]:
    """Yield the views of a URLconf, and the handler methods of its class-based views, including overridden ones."""
    for pattern in resolver.url_patterns:
        if isinstance(pattern, URLResolver):
            yield from _views(pattern)
            continue
        yield pattern.callback
        for base in _view_class(pattern.callback).__mro__:
            yield from map(vars(base).get, _handler_names(pattern.callback).values())


def _view_class(view: object) -> type:
    # A viewset of Django REST framework has `cls` instead of `view_class`.
    return getattr(view, "view_class", getattr(view, "cls", object))


def _handler_names(view: object) -> dict[str, str]:
    """Map each HTTP method, in lower case, to the method of the view's class that handles it."""
    same_names = {method: method for method in getattr(_view_class(view), "http_method_names", ())}
    return getattr(view, "actions", same_names)


def _status_of(mark: ViewMark, result: object) -> int | None:
    return result.status_code if isinstance(result, HttpResponseBase) else None


add_status_reader(_status_of)


def _problem_response(verdict: Verdict) -> HttpResponse:
    status, headers, body = verdict.problem()
    return HttpResponse(body, status=status, headers=dict(headers))


class _RegisteredAlias(Database["_DjangoBranch"]):
    def __init__(self, alias: str, name: str | None) -> None:
        super().__init__(name, max_connections=_max_connections(connections[alias]), is_async=False)
        self._alias = alias

    def before_use(self, connection: Any) -> None:
        """Enlist the connection if the caller is in a scope."""
        if branch := _branch_of(connection):
            branch.check_statement()
        elif not in_scope() or connection is not connections[self._alias]:
            self.check_unenlisted()
        else:
            self.enlist_implicitly()

    def enlist_implicitly(self) -> None:
        connection = connections[self._alias]

        async def connect(timeout: float) -> _DjangoBranch:
            return _DjangoBranch(connection)

        needs_pool = connection.connection is None and connection.settings_dict["OPTIONS"].get("pool")
        branch = run_blocking(self.enlist(connect, has_connection=not needs_pool))
        if branch is not _branch_of(connection):
            branch.reject(_OTHER_THREAD)

    @contextlib.contextmanager
    def suspend(self) -> Iterator[None]:
        original = connections[self._alias]
        connection = self._create_substitute(original) if original.in_atomic_block else original
        was_connected = connection.connection is not None
        connections[self._alias] = connection
        try:
            yield
        finally:
            connections[self._alias] = original
            if connection.connection is not None and not was_connected:
                connection.close()

    def _create_substitute(self, original: Any) -> Any:
        substitute = connections.create_connection(self._alias)
        substitute.execute_wrappers = [*original.execute_wrappers, self._execute_outside]
        branch = _branch_of(original)
        if branch is None or branch.was_connected:
            # The thread took its connection before the scope, possibly the pool's last one. Waiting could deadlock.
            options = {**original.settings_dict["OPTIONS"], "pool": False}
            substitute.settings_dict = {**original.settings_dict, "OPTIONS": options}
        return substitute

    def _execute_outside(self, execute: Callable[..., Any], sql: str, params: Any, many: bool, context: Any) -> Any:
        driver = context["connection"].connection

        def cancel() -> None:
            if driver.info.transaction_status.name == "ACTIVE":
                driver.cancel_safe()

        with self.outside_deadline(cancel):
            return execute(sql, params, many, context)


class _Identity(NamedTuple):
    """Which row an object stood for before it was saved or deleted."""

    instance: weakref.ref[Model]
    primary_key: object
    is_adding: bool
    alias: str | None


class _DjangoBranch(Branch):
    def __init__(self, connection: Any) -> None:
        super().__init__("postgres")
        if not self.is_in_scope_thread:
            raise UsageError(_OTHER_THREAD)
        if connection.in_atomic_block:
            raise UsageError(
                "a scope was opened inside `atomic`, where its branch cannot be prepared. Open the scope first; with "
                "ATOMIC_REQUESTS, mark the view with `non_atomic_requests`; in tests, use TransactionTestCase"
            )
        self.was_connected = connection.connection is not None
        self._connection = connection
        self._atomic = transaction.atomic(connection.alias)
        try:
            self._atomic.__enter__()
        except BaseException:
            connection.close()
            raise
        # The driver begins a transaction of its own only after a stray ROLLBACK. That one must not write.
        self._driver = connection.connection
        self._was_read_only = self._driver.read_only
        self._driver.read_only = True
        # After the scope, a cursor would write on its own, or in the transaction of the connection's next borrower.
        self._cursors: weakref.WeakSet[Any] = weakref.WeakSet()
        self._identities: list[_Identity] = []
        connection.create_cursor = self._create_cursor
        connection._synod_branch = self

    def remember_identity(self, instance: Model) -> None:
        state = instance._state
        self._identities.append(_Identity(weakref.ref(instance), instance.pk, state.adding, state.db))

    async def begin(self) -> list[str]:
        # The import needs psycopg 3, whose absence `register` explains.
        from . import libpq

        return libpq.begin_statements(self._driver)

    async def run(self, sql: str, *, timeout: float | None) -> str | None:
        from . import libpq

        # These raise if the work has closed the connection, called `set_rollback` or ignored an error.
        self._connection.ensure_connection()
        self._connection.validate_no_broken_transaction()
        with self._connection.wrap_database_errors:
            return await libpq.run_script(self._driver, sql, timeout)

    async def finish(self) -> list[Hook]:
        if self._connection.savepoint_ids:
            raise UsageError("an `atomic` block was left open; leave it before the scope ends")
        self._close_cursors()
        hooks, self._connection.run_on_commit = self._connection.run_on_commit, []
        return [functools.partial(_run_hook, hook) for _, hook, _ in hooks]

    async def close(self, *, failed: bool) -> None:
        connection = self._connection
        del connection.create_cursor, connection._synod_branch
        try:
            if self.must_destroy and connection.connection is self._driver:
                # A pool would take back an open connection. Closing it inside `atomic` keeps Django from reconnecting.
                self._driver.close()
                connection.close()
            self._close_cursors()
            # This also leaves the blocks that the application has left open.
            for block in reversed(connection.atomic_blocks.copy()):
                connection.set_rollback(True)
                block.__exit__(None, None, None)
        finally:
            with contextlib.suppress(connection.Database.Error):
                self._driver.read_only = self._was_read_only
            if failed:
                self.settle(aborted=True)
            # Django does this at the end of a request. A worker has none, and other branches may be waiting.
            if not self.was_connected or self._driver.closed:
                connection.close_if_unusable_or_obsolete()

    def settle(self, *, aborted: bool) -> None:
        if not aborted:
            return
        for identity in reversed(self._identities):
            if (instance := identity.instance()) is not None:
                instance.pk = identity.primary_key
                instance._state.adding = identity.is_adding
                instance._state.db = identity.alias

    def _create_cursor(self, name: str | None = None) -> Any:
        cursor = type(self._connection).create_cursor(self._connection, name)
        self._cursors.add(cursor)
        return cursor

    def _close_cursors(self) -> None:
        for cursor in list(self._cursors):
            with contextlib.suppress(self._connection.Database.Error):
                cursor.close()


async def _run_hook(hook: Callable[[], object]) -> None:
    hook()


def _branch_of(connection: Any) -> _DjangoBranch | None:
    return getattr(connection, "_synod_branch", None)


def _max_connections(connection: Any) -> int | None:
    # Asking for `connection.pool` would create it, before a test runner has switched to its own database.
    options = connection.settings_dict["OPTIONS"].get("pool")
    if not options:
        return None
    if options is True:
        return _DEFAULT_POOL_SIZE
    return int(options.get("max_size") or options.get("min_size", _DEFAULT_POOL_SIZE))


def _before_use(connection: Any) -> None:
    if database := _databases.get(connection.alias):
        database.before_use(connection)


@functools.cache
def _intercept_backend(backend: type) -> None:
    """Enlist before a new cursor, a statement on an older cursor, and a hook. `execute_wrapper` would miss COPY."""

    def intercept(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def wrapper(connection: Any, *args: Any, **kwargs: Any) -> Any:
            _before_use(connection)
            return method(connection, *args, **kwargs)

        return wrapper

    for name in ("ensure_connection", "validate_no_broken_transaction", "on_commit"):
        setattr(backend, name, intercept(getattr(backend, name)))


@functools.cache
def _intercept_cursors() -> None:
    """Check a branch's SQL. Also enlist before `copy` and `stream`, which Django passes directly to the driver."""
    from django.db.backends.postgresql.base import CursorDebugWrapper

    execute = CursorWrapper.execute
    get_attribute = CursorWrapper.__getattr__
    debug_copy = vars(CursorDebugWrapper)["copy"]

    def checked_execute(cursor: Any, sql: Any, params: Any = None) -> Any:
        _before_use(cursor.db)
        if branch := _branch_of(cursor.db):
            branch.check_sql(sql)
        return execute(cursor, sql, params)

    def get_enlisted_attribute(cursor: Any, name: str) -> Any:
        if name in ("copy", "stream"):
            _before_use(cursor.db)
        return get_attribute(cursor, name)

    def enlisted_debug_copy(cursor: Any, *args: Any, **kwargs: Any) -> Any:
        _before_use(cursor.db)
        return debug_copy(cursor, *args, **kwargs)

    for wrapper, name, method in [
        (CursorWrapper, "execute", checked_execute),
        (CursorWrapper, "__getattr__", get_enlisted_attribute),
        (CursorDebugWrapper, "copy", enlisted_debug_copy),
    ]:
        setattr(wrapper, name, method)


@functools.cache
def _intercept_orm() -> None:
    """Enlist before `atomic` looks at the connection, so that it becomes a savepoint. Also track the model objects."""
    get_connection = transaction.get_connection

    def get_enlisted_connection(using: str | None = None) -> Any:
        connection = get_connection(using)
        if in_scope():
            _before_use(connection)
        return connection

    transaction.get_connection = get_enlisted_connection
    signals.post_init.connect(_after_init)
    signals.pre_save.connect(_before_save)
    _intercept_bulk_save("bulk_create")
    _intercept_bulk_save("bulk_update")
    _intercept_delete()


def _intercept_bulk_save(name: str) -> None:
    """Track the objects of an operation that sends no `pre_save`."""
    save = getattr(QuerySet, name)

    @functools.wraps(save)
    def tracked_save(queryset: Any, objs: Iterable[Model], *args: Any, **kwargs: Any) -> Any:
        if in_scope():
            objs = list(objs)
            # This runs no query. It makes `db` ask the routers for the database to write to.
            using = queryset.select_for_update().db
            for instance in objs:
                _before_save(instance, using)
        return save(queryset, objs, *args, **kwargs)

    setattr(QuerySet, name, tracked_save)


def _intercept_delete() -> None:
    """Track deleted objects. A `pre_delete` receiver would make every deletion in the process load its rows first."""
    delete = Collector.delete

    @functools.wraps(delete)
    def tracked_delete(collector: Any) -> Any:
        if in_scope() and (branch := _branch_of(transaction.get_connection(collector.using))):
            for instances in collector.data.values():
                for instance in instances:
                    branch.remember_identity(instance)
        return delete(collector)

    Collector.delete = tracked_delete  # type: ignore[method-assign, assignment]


def _after_init(instance: Model, **_: object) -> None:
    on_object_created(instance)


def _before_save(instance: Model, using: str, **_: object) -> None:
    if in_scope() and (branch := _branch_of(transaction.get_connection(using))):
        check_object_saved(instance)
        branch.remember_identity(instance)
