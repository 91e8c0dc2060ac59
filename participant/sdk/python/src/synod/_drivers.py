"""Patches the classes of each database driver that the process has imported, so that `_guard` sees its statements.

A class covers the pools that were never registered, and those that a library hides. The classes of psycopg2 and
sqlite3 are written in C and cannot be patched, so SQLAlchemy's dialects stand in for them and for all other drivers.
"""

import contextlib
import functools
import inspect
import sys
import threading
from collections.abc import Callable
from typing import Any

from ._context import is_managing_branch, membership, setting
from ._executors import pass_scope_to_executor, pass_scope_to_thread_pool
from ._guard import Driver, before_statement, on_block_begin, on_block_end, usage_of
from ._patching import wrap_method

_MYSQL_STATUS_IN_TRANSACTION = 1
_GUARDED_DIALECT_DRIVERS = frozenset(("psycopg", "asyncpg", "pymysql", "mysqldb", "aiomysql"))
_DIALECT_METHODS = ("do_execute", "do_execute_no_params", "do_executemany")

_lock = threading.Lock()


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


def _track_blocks(driver: Driver, block_class: type, connection_of: Callable[[Any], object]) -> None:
    """Report the `with` statements of a library's transaction objects."""

    def enter(method: Callable[..., Any], block: Any) -> Any:
        entered = method(block)
        on_block_begin(driver, connection_of(block))
        return entered

    async def async_enter(method: Callable[..., Any], block: Any) -> Any:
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


def _guard_psycopg(psycopg: Any) -> None:
    from psycopg.pq import TransactionStatus
    from psycopg.sql import SQL, Composed

    no_transaction = (TransactionStatus.IDLE, TransactionStatus.UNKNOWN)
    driver = Driver(
        database_name=lambda conn: conn.info.dbname,
        is_in_transaction=lambda conn: conn.pgconn.transaction_status not in no_transaction,
    )

    def outline(query: Any) -> str:
        """Return a query's text with a word in place of each name and value, whose quoting would take much longer."""
        if isinstance(query, SQL):
            return query.as_string(None)
        if isinstance(query, Composed):
            return "".join(map(outline, query))
        # Only a template string has `strings`.
        return _text_of(query) or "x".join(getattr(query, "strings", ("", "")))

    def check(cursor: Any, query: Any = None, *_: object, statement: Any = None, **__: object) -> None:
        query = statement if query is None else query
        before_statement(driver, cursor.connection, query if isinstance(query, str) else outline(query))

    for cursor_class in (psycopg.Cursor, psycopg.AsyncCursor):
        for name in ("execute", "executemany", "stream", "copy"):
            _call_first(cursor_class, name, check)
    for cursor_class in (psycopg.ServerCursor, psycopg.AsyncServerCursor):
        _call_first(cursor_class, "execute", check)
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
        is_begin_explicit=False,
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
            _call_first(asyncpg.Connection, name, check_query)
        if hasattr(asyncpg.prepared_stmt.PreparedStatement, name):
            _call_first(asyncpg.prepared_stmt.PreparedStatement, name, check_prepared)
    for name in ("copy_to_table", "copy_records_to_table"):
        _call_first(asyncpg.Connection, name, check_copy)
    _track_blocks(driver, asyncpg.transaction.Transaction, lambda block: block._connection)


def _guard_mysql(driver: Driver, connection_class: type) -> None:
    def check(conn: Any, sql: Any = None, *_: object, query: Any = None, **__: object) -> None:
        before_statement(driver, conn, _text_of(sql or query))

    _call_first(connection_class, "query", check)
    _call_first(connection_class, "begin", lambda conn: before_statement(driver, conn, "BEGIN"))


def _guard_pymysql(module: Any) -> None:
    """aiomysql has the same interface, apart from its coroutines."""

    def is_in_transaction(conn: Any) -> bool:
        is_open = conn.open if hasattr(conn, "open") else not conn.closed
        return bool(is_open and conn.server_status & _MYSQL_STATUS_IN_TRANSACTION)

    _guard_mysql(Driver(lambda conn: _text_of(conn.db), is_in_transaction), module.Connection)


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
        return bool(conn.open) and (usage_of(conn).is_explicit or not conn.get_autocommit())

    _guard_mysql(Driver(database_name, is_in_transaction), connection_class)
    for name in ("commit", "rollback", "autocommit"):
        _call_first(connection_class, name, lambda conn, *_, **__: usage_of(conn).end_transaction())


def _is_in_sqlalchemy_transaction(connection: Any) -> bool:
    isolation_level = connection.get_execution_options().get("isolation_level", connection.default_isolation_level)
    return bool(connection.in_transaction()) and isolation_level != "AUTOCOMMIT"


_SQLALCHEMY = Driver(
    database_name=lambda connection: connection.engine.url.database or ":memory:",
    is_in_transaction=_is_in_sqlalchemy_transaction,
    is_begin_explicit=False,
)


def _check_dialect_statement(dialect: Any, cursor: object, statement: str, *args: Any, context: Any = None) -> None:
    if dialect.driver not in _GUARDED_DIALECT_DRIVERS:
        connection = getattr(context or (args and args[-1]), "root_connection", None)
        if connection is not None:
            before_statement(_SQLALCHEMY, connection, statement)


def _guard_sqlalchemy(sqlalchemy: Any) -> None:
    for name in _DIALECT_METHODS:
        _call_first(sqlalchemy.engine.default.DefaultDialect, name, _check_dialect_statement)
    _track_blocks(_SQLALCHEMY, sqlalchemy.engine.Transaction, lambda block: block.connection)
    # The next transaction begins before its first statement, which therefore cannot notice the end of the last one.
    _call_first(sqlalchemy.engine.Connection, "begin", _forget_ended_transaction)


def _forget_ended_transaction(connection: Any) -> None:
    if connection.dialect.driver not in _GUARDED_DIALECT_DRIVERS and not connection.in_transaction():
        usage_of(connection).end_transaction()


def _guard_psycopg2_dialect(module: Any) -> None:
    _call_first(module.PGDialect_psycopg2, "do_executemany", _check_dialect_statement)


_pending: dict[str, Callable[[Any], None]] = {
    "aiomysql": _guard_pymysql,
    "asyncpg": _guard_asyncpg,
    "concurrent.futures.thread": pass_scope_to_executor,
    "multiprocessing.pool": pass_scope_to_thread_pool,
    # PyMySQL can take the name `MySQLdb`, but has no such module.
    "MySQLdb._mysql": _guard_mysqlclient,
    "psycopg": _guard_psycopg,
    "psycopg_pool": _exempt_pool_workers,
    "pymysql.connections": _guard_pymysql,
    "sqlalchemy": _guard_sqlalchemy,
    "sqlalchemy.dialects.postgresql.psycopg2": _guard_psycopg2_dialect,
}
