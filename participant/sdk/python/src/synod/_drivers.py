"""Patches the classes of each database driver that the process has imported, so that `_guard` sees its statements.

A class covers the pools that were never registered, and those that a library hides. The classes of psycopg2 and
sqlite3 are written in C and cannot be patched, so SQLAlchemy's dialects stand in for them and for all other drivers.
"""

import contextlib
import functools
import inspect
import sys
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any

from ._context import is_managing_branch, membership, setting, suspended
from ._executors import pass_scope_to_executor, pass_scope_to_thread_pool
from ._guard import before_statement
from ._local_transactions import (
    Driver,
    forget_if_ended,
    on_block_begin,
    on_block_end,
    on_end,
    on_explicit_begin,
    open_transactions,
    record_statement,
)
from ._patching import wrap_method
from ._query_text import query_text
from ._queues import watch_queues
from ._sql import known_reads

_MYSQL_STATUS_IN_TRANSACTION = 1
_GUARDED_DIALECT_DRIVERS = frozenset(("psycopg", "asyncpg", "pymysql", "mysqldb", "aiomysql"))
_DIALECT_METHODS = ("do_execute", "do_execute_no_params", "do_executemany")
# The functions of SQLAlchemy that begin a transaction which the application has not asked for, or not there.
_IMPLICIT_BEGINS = ("_autobegin", "_connection_for_bind")

_lock = threading.Lock()
# The connections of asyncpg on which SQLAlchemy sends BEGIN before any statement.
_adapted_connections: weakref.WeakSet[object] = weakref.WeakSet()


def install_guards() -> None:
    """Patch the libraries that have been imported since the last call."""
    if sys.modules.keys().isdisjoint(_pending):
        return
    with _lock:
        for name in [name for name in _pending if name in sys.modules]:
            # This waits if another thread is still importing the module.
            __import__(name)
            _pending[name](sys.modules[name])
            del _pending[name]


def _call_first(owner: type, name: str, check: Callable[..., None]) -> None:
    """Make a method pass its arguments to `check` before it runs. A coroutine function stays one."""
    method = getattr(owner, name)

    def blocking(*args: Any, **kwargs: Any) -> Any:
        check(*args, **kwargs)
        return method(*args, **kwargs)

    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        check(*args, **kwargs)
        return await method(*args, **kwargs)

    setattr(owner, name, functools.wraps(method)(asynchronous if inspect.iscoroutinefunction(method) else blocking))


def _guard_method(owner: type, name: str, driver: Driver, check: Callable[..., None], attribute: str = "") -> None:
    """Like `_call_first`, for a method that runs a statement. It also reports the statement's error to the scope.

    The usual call has a string as its first argument, and no scope. It bypasses `check`, since each further function
    would add about 1% to a query. `attribute` names the connection, unless that is the method's own object.
    """
    method = getattr(owner, name)

    def blocking(*args: Any, **kwargs: Any) -> Any:
        if len(args) < 2 or type(args[1]) is not str or membership.get() is not None:
            check(*args, **kwargs)
        elif open_transactions or args[1] not in known_reads:
            record_statement(driver, getattr(args[0], attribute) if attribute else args[0], args[1])
        try:
            return method(*args, **kwargs)
        except Exception as error:
            _report_error(error)
            raise

    async def asynchronous(*args: Any, **kwargs: Any) -> Any:
        if len(args) < 2 or type(args[1]) is not str or membership.get() is not None:
            check(*args, **kwargs)
        elif open_transactions or args[1] not in known_reads:
            record_statement(driver, getattr(args[0], attribute) if attribute else args[0], args[1])
        try:
            return await method(*args, **kwargs)
        except Exception as error:
            _report_error(error)
            raise

    setattr(owner, name, functools.wraps(method)(asynchronous if inspect.iscoroutinefunction(method) else blocking))


def _report_error(error: Exception) -> None:
    if member := membership.get() or suspended.get():
        member.scope.on_driver_error(error)


def _track_blocks(driver: Driver, block_class: type, connection_of: Callable[[Any], object]) -> None:
    """Report the `with` statements of a library's transaction objects."""

    def enter(method: Callable[..., Any], block: Any) -> Any:
        forget_if_ended(driver, connection_of(block))
        entered = method(block)
        on_block_begin(driver, connection_of(block))
        return entered

    async def async_enter(method: Callable[..., Any], block: Any) -> Any:
        forget_if_ended(driver, connection_of(block))
        entered = await method(block)
        on_block_begin(driver, connection_of(block))
        return entered

    def leave(method: Callable[..., Any], block: Any, *exc_info: object) -> Any:
        on_block_end(connection_of(block))
        return method(block, *exc_info)

    is_async = hasattr(block_class, "__aenter__")
    wrap_method(block_class, "__aenter__" if is_async else "__enter__", async_enter if is_async else enter)
    wrap_method(block_class, "__aexit__" if is_async else "__exit__", leave)


def _text_of(query: Any) -> str:
    if isinstance(query, str):
        return query
    return query.decode("latin-1") if isinstance(query, bytes | bytearray) else ""


async def _maybe_await(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


def _guard_psycopg(psycopg: Any) -> None:
    from psycopg.pq import TransactionStatus
    from psycopg.rows import tuple_row

    idle = TransactionStatus.IDLE
    no_transaction = (idle, TransactionStatus.UNKNOWN)

    async def query(conn: Any, sql: str) -> Any:
        cursor = await _maybe_await(conn.cursor(row_factory=tuple_row).execute(sql))
        return await _maybe_await(cursor.fetchall())

    driver = Driver(
        database_name=lambda conn: conn.info.dbname,
        is_in_transaction=lambda conn: conn.pgconn.transaction_status not in no_transaction,
        commits_next=lambda conn: conn.autocommit and conn.pgconn.transaction_status == idle,
        dialect=lambda _: "postgresql",
        query=query,
        is_async=lambda conn: isinstance(conn, psycopg.AsyncConnection),
        serializes_statements=True,
    )

    def check(cursor: Any, query: Any = None, *_: object, statement: Any = None, **__: object) -> None:
        query = statement if query is None else query
        before_statement(driver, cursor.connection, query_text(query, with_names=False))

    execute = psycopg.Cursor.execute

    # This is `_guard_method` with named arguments. Passing on `**kwargs` alone would add 2% to a query.
    @functools.wraps(execute)
    def guarded_execute(cursor: Any, query: Any, params: Any = None, *, prepare: Any = None, binary: Any = None) -> Any:
        if type(query) is not str or membership.get() is not None:
            check(cursor, query)
        elif open_transactions or query not in known_reads:
            record_statement(driver, cursor.connection, query)
        try:
            return execute(cursor, query, params, prepare=prepare, binary=binary)
        except Exception as error:
            _report_error(error)
            raise

    psycopg.Cursor.execute = guarded_execute
    _guard_method(psycopg.AsyncCursor, "execute", driver, check, "connection")
    for cursor_class in (psycopg.Cursor, psycopg.AsyncCursor):
        for name in ("executemany", "stream", "copy"):
            _guard_method(cursor_class, name, driver, check, "connection")
    for cursor_class in (psycopg.ServerCursor, psycopg.AsyncServerCursor):
        _guard_method(cursor_class, "execute", driver, check, "connection")
    for block_class in (psycopg.Transaction, psycopg.AsyncTransaction):
        _track_blocks(driver, block_class, lambda block: block.connection)


def _exempt_pool_workers(psycopg_pool: Any) -> None:
    """A pool that is opened in a scope starts its tasks there. They run its callbacks, such as `configure`."""
    worker = psycopg_pool.AsyncConnectionPool.worker.__func__

    @functools.wraps(worker)
    async def work_outside(*args: Any) -> None:
        membership.set(None)
        await worker(*args)

    psycopg_pool.AsyncConnectionPool.worker = classmethod(work_outside)


def _guard_asyncpg(asyncpg: Any) -> None:
    # asyncpg has no public accessor for a connection's database, or for the connection of a statement or a block.
    driver = Driver(
        database_name=lambda conn: conn._params.database,
        is_in_transaction=lambda conn: not conn.is_closed() and conn.is_in_transaction(),
        commits_next=lambda conn: conn.is_closed() or not conn.is_in_transaction(),
        is_begin_explicit=lambda conn: conn not in _adapted_connections,
        dialect=lambda _: "postgresql",
        query=lambda conn, sql: conn.fetch(sql),
        is_async=lambda _: True,
    )

    def check_query(conn: Any, /, query: str = "", *_: object, command: str = "", **__: object) -> None:
        before_statement(driver, conn, _text_of(query or command))

    def check_copy(conn: Any, /, *_: object, **__: object) -> None:
        before_statement(driver, conn, "COPY")

    def check_prepared(statement: Any, /, *_: object, **__: object) -> None:
        before_statement(driver, statement._connection, statement.get_query())

    queries = ("execute", "executemany", "fetch", "fetchmany", "fetchrow", "fetchval", "cursor")
    for name in queries:
        if hasattr(asyncpg.Connection, name):
            _guard_method(asyncpg.Connection, name, driver, check_query)
        if hasattr(asyncpg.prepared_stmt.PreparedStatement, name):
            _call_first(asyncpg.prepared_stmt.PreparedStatement, name, check_prepared)
    for name in ("copy_to_table", "copy_records_to_table"):
        _call_first(asyncpg.Connection, name, check_copy)
    _track_blocks(driver, asyncpg.transaction.Transaction, lambda block: block._connection)


def _guard_mysql(
    connection_class: type, database_name: Callable[[Any], object], is_in_transaction: Callable[[Any], bool]
) -> None:
    async def query(conn: Any, sql: str) -> Sequence[Any]:
        cursor = await _maybe_await(conn.cursor())
        await _maybe_await(cursor.execute(sql))
        rows = await _maybe_await(cursor.fetchall())
        return [list(row.values()) if isinstance(row, dict) else row for row in rows]

    driver = Driver(
        database_name,
        is_in_transaction,
        commits_next=lambda conn: id(conn) not in open_transactions and conn.get_autocommit(),
        has_values_in_text=True,
        dialect=lambda _: "mysql",
        query=query,
        is_async=lambda conn: inspect.iscoroutinefunction(conn.query),
    )

    def check(conn: Any, sql: Any = None, *_: object, query: Any = None, **__: object) -> None:
        before_statement(driver, conn, _text_of(sql or query))

    def before_autocommit(conn: Any, *args: object, **kwargs: object) -> None:
        if any((*args, *kwargs.values())) and not conn.get_autocommit():
            on_end(conn)

    _guard_method(connection_class, "query", driver, check)
    _call_first(connection_class, "begin", lambda conn: before_statement(driver, conn, "BEGIN"))
    _call_first(connection_class, "autocommit", before_autocommit)
    for name in ("commit", "rollback"):
        _call_first(connection_class, name, on_end)


def _guard_pymysql(module: Any) -> None:
    """aiomysql has the same interface, apart from its coroutines."""

    def is_in_transaction(conn: Any) -> bool:
        is_open = conn.open if hasattr(conn, "open") else not conn.closed
        # The driver does not update the status after a result set.
        transaction = open_transactions.get(id(conn))
        has_only_queried = transaction is not None and not (transaction.has_written or transaction.is_explicit)
        return bool(is_open and (conn.server_status & _MYSQL_STATUS_IN_TRANSACTION or has_only_queried))

    _guard_mysql(module.Connection, lambda conn: _text_of(conn.db), is_in_transaction)


def _guard_mysqlclient(_: object) -> None:
    """mysqlclient shows neither a connection's database nor whether it has a transaction."""
    connection_class = __import__("MySQLdb.connections").connections.Connection

    def database_name(conn: Any) -> object:
        if "_synod_database_name" not in vars(conn):
            with setting(is_managing_branch, True), contextlib.closing(conn.cursor()) as cursor:
                cursor.execute("SELECT DATABASE()")
                row = cursor.fetchone()
            [conn._synod_database_name] = row.values() if isinstance(row, dict) else row
        return conn._synod_database_name

    def is_in_transaction(conn: Any) -> bool:
        transaction = open_transactions.get(id(conn))
        return bool(conn.open) and ((transaction is not None and transaction.is_explicit) or not conn.get_autocommit())

    _guard_mysql(connection_class, database_name, is_in_transaction)


def _is_in_sqlalchemy_transaction(connection: Any) -> bool:
    isolation_level = connection.get_execution_options().get("isolation_level", connection.default_isolation_level)
    return bool(connection.in_transaction()) and isolation_level != "AUTOCOMMIT"


async def _query_sqlalchemy(connection: Any, sql: str) -> Any:
    from sqlalchemy.util import greenlet_spawn

    def fetch() -> Any:
        return connection.exec_driver_sql(sql).all()

    return await greenlet_spawn(fetch) if connection.dialect.is_async else fetch()


_SQLALCHEMY = Driver(
    database_name=lambda connection: connection.engine.url.database or ":memory:",
    is_in_transaction=_is_in_sqlalchemy_transaction,
    is_begin_explicit=lambda _: False,
    dialect=lambda connection: connection.dialect.name,
    query=_query_sqlalchemy,
    is_async=lambda connection: connection.dialect.is_async,
)


def _guard_dialect(dialect_class: type, name: str) -> None:
    method = getattr(dialect_class, name)

    @functools.wraps(method)
    def guarded(dialect: Any, cursor: object, statement: str, *args: Any, **kwargs: Any) -> Any:
        if dialect.driver not in _GUARDED_DIALECT_DRIVERS:
            connection = getattr(kwargs.get("context", args and args[-1]), "root_connection", None)
            if connection is not None:
                text = statement if type(statement) is str else query_text(statement, with_names=False)
                before_statement(_SQLALCHEMY, connection, text)
        return method(dialect, cursor, statement, *args, **kwargs)

    setattr(dialect_class, name, guarded)


def _report_wrapped_error(error: object, statement: object, params: object, orig: Any, *_: Any, **__: Any) -> None:
    _report_error(orig)


def _guard_sqlalchemy(sqlalchemy: Any) -> None:
    for name in _DIALECT_METHODS:
        _guard_dialect(sqlalchemy.engine.default.DefaultDialect, name)
    _track_blocks(_SQLALCHEMY, sqlalchemy.engine.Transaction, lambda block: block.connection)
    # SQLAlchemy's errors include those of drivers and methods without a guard. Its event would slow every statement.
    _call_first(sqlalchemy.exc.DBAPIError, "__init__", _report_wrapped_error)
    begin = sqlalchemy.engine.Connection.begin

    @functools.wraps(begin)
    def tracked_begin(connection: Any) -> Any:
        # An engine imports its driver when it is created, which may be after the client.
        install_guards()
        transaction = begin(connection)
        # The first statement follows this call, and therefore cannot notice the end of the last transaction.
        on_end(connection)
        if connection.dialect.driver == "asyncpg":
            _adapted_connections.add(connection.connection.driver_connection)
        # In a greenlet, this can be the outermost frame.
        caller = sys._getframe().f_back
        if membership.get() is None and not (caller and caller.f_code.co_name in _IMPLICIT_BEGINS):
            on_explicit_begin(_SQLALCHEMY, connection)
        return transaction

    sqlalchemy.engine.Connection.begin = tracked_begin


def _guard_sessions(module: Any) -> None:
    """A session's transaction has no connection until its first statement, so it stands in for one."""

    def database_name(transaction: Any) -> object:
        session = transaction.session
        bind = session.bind or next(iter(getattr(session, "binds", {}).values()), None)
        return bind and _SQLALCHEMY.database_name(bind)

    driver = Driver(database_name, is_in_transaction=lambda transaction: transaction.is_active)

    def tracked_begin(begin: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        transaction = begin(*args, **kwargs)
        if membership.get() is None:
            on_explicit_begin(driver, transaction)
        return transaction

    wrap_method(module.Session, "begin", tracked_begin)


def _guard_django(_: object) -> None:
    """The outermost `atomic` block sends no BEGIN, but turns autocommit off."""
    from django.db.backends.base.base import BaseDatabaseWrapper

    driver = Driver(lambda wrapper: str(wrapper.settings_dict["NAME"]), lambda wrapper: wrapper.in_atomic_block)

    def before_change(wrapper: Any, autocommit: bool, *_: object, **__: object) -> None:
        on_end(wrapper)
        if not autocommit and membership.get() is None:
            on_explicit_begin(driver, wrapper)

    _call_first(BaseDatabaseWrapper, "set_autocommit", before_change)


def _guard_psycopg2_dialect(module: Any) -> None:
    _guard_dialect(module.PGDialect_psycopg2, "do_executemany")


_pending: dict[str, Callable[[Any], None]] = {
    "aiomysql": _guard_pymysql,
    "asyncpg": _guard_asyncpg,
    "asyncio.queues": watch_queues,
    "concurrent.futures.thread": pass_scope_to_executor,
    "django.db": _guard_django,
    "multiprocessing.pool": pass_scope_to_thread_pool,
    # PyMySQL can take the name `MySQLdb`, but has no such module.
    "MySQLdb._mysql": _guard_mysqlclient,
    "psycopg": _guard_psycopg,
    "psycopg_pool": _exempt_pool_workers,
    "pymysql.connections": _guard_pymysql,
    "queue": watch_queues,
    "sqlalchemy": _guard_sqlalchemy,
    "sqlalchemy.dialects.postgresql.psycopg2": _guard_psycopg2_dialect,
    "sqlalchemy.orm.session": _guard_sessions,
}
