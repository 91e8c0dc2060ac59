"""Runs the agent's scripts on the driver below SQLAlchemy, which cannot read the results of several statements."""

import abc
import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from sqlalchemy import Connection, Dialect, Engine, event
from sqlalchemy.pool import ConnectionPoolEntry, PoolProxiedConnection

from .. import UsageError, mysql
from ..integration import EngineName, run_blocking, wrap_method

_POSTGRES_DRIVERS = ("psycopg", "asyncpg")
# MySQL Connector/Python is absent because it reads each reply one statement late after a CALL that returns rows.
_MYSQL_DRIVERS = ("pymysql", "mysqldb", "aiomysql", "asyncmy")

_RECEIPT_PREFIX = "synod receipt "

# The key of the `Driver` in the `info` of an enlisted connection.
_DRIVER_KEY = "synod_driver"
# An execution option: the function to call in place of the cursor's `execute`.
_EXECUTE_OPTION = "synod_execute"


def engine_name(dialect: Dialect) -> EngineName:
    if dialect.name in ("mysql", "mariadb") and dialect.driver in _MYSQL_DRIVERS:
        return "mysql"
    if dialect.name == "postgresql" and dialect.driver in _POSTGRES_DRIVERS:
        return "postgres"
    if dialect.name == "sqlite":
        raise UsageError(
            "SQLite cannot take part in a transaction or publish messages; use PostgreSQL, MySQL or MariaDB, "
            "or in tests, turn on `synod.testing.TestMode`"
        )
    drivers = ", ".join(_POSTGRES_DRIVERS + _MYSQL_DRIVERS)
    raise UsageError(f"{dialect.name}+{dialect.driver} is not supported; use one of the drivers {drivers}")


def driver_for(connection: Connection) -> Driver:
    classes: dict[str, type[Driver]] = {"psycopg": _Psycopg, "asyncpg": _Asyncpg, "aiomysql": _Aiomysql}
    return classes.get(connection.dialect.driver, MySqlDriver)(connection)


def intercept_driver(engine: Engine) -> None:
    """Pass an engine's scripts, rollbacks and checkins to the `Driver` of their connection, if it is enlisted."""

    def roll_back(do_rollback: Callable[..., None], pooled: PoolProxiedConnection) -> None:
        try:
            driver = pooled.info.get(_DRIVER_KEY)
        except NotImplementedError:
            # The engine is initializing its first connection.
            driver = None
        if driver:
            driver.roll_back()
        else:
            do_rollback(pooled)

    def execute(do_execute: Callable[..., None], cursor: Any, statement: str, context: Any = None) -> None:
        if context and _EXECUTE_OPTION in context.execution_options:
            context.execution_options[_EXECUTE_OPTION]()
        else:
            do_execute(cursor, statement, context)

    def on_checkin(dbapi_connection: object, entry: ConnectionPoolEntry) -> None:
        driver = entry.info.pop(_DRIVER_KEY, None)
        if driver and not driver.reset():
            entry.invalidate()

    wrap_method(engine.dialect, "do_rollback", roll_back)
    wrap_method(engine.dialect, "do_execute_no_params", execute)
    event.listen(engine, "checkin", on_checkin)


class Driver(abc.ABC):
    """The driver's side of an enlisted connection. With asyncio, its methods must be called in a greenlet."""

    allows_multi_statements = True

    def __init__(self, connection: Connection) -> None:
        # Set when the branch gives up the connection, as opposed to the application closing it.
        self.is_released = False
        self._connection = connection
        self._pooled = connection.connection
        self._dbapi: Any = self._pooled.dbapi_connection
        self._native: Any = self._pooled.driver_connection

    def begin(self) -> list[str]:
        """Take over the connection's transaction; see `Branch.begin`."""
        self._pooled.info[_DRIVER_KEY] = self
        return self._begin()

    def run(self, sql: str) -> str | None:
        """Run a script as a statement of SQLAlchemy, which logs it, wraps its errors and handles a disconnect."""
        values: list[str | None] = []

        def execute() -> None:
            values.append(self._complete(self._execute(sql)))

        options = {"no_parameters": True, "stream_results": False, _EXECUTE_OPTION: execute}
        self._connection.exec_driver_sql(sql, execution_options=options).close()
        if not values:
            raise UsageError("a `do_execute_no_params` listener has taken over a script; let it call the dialect")
        return values[-1]

    def receipt_statement(self, query: str) -> str:
        return query

    def roll_back(self) -> None:
        self._dbapi.rollback()

    def reset(self) -> bool:
        """Undo `begin` as the connection returns to its pool. Return whether it can be reused."""
        return True

    @abc.abstractmethod
    def _begin(self) -> list[str]: ...

    @abc.abstractmethod
    async def _execute(self, sql: str) -> str | None: ...

    def _complete[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        if self._connection.dialect.is_async:
            return self._dbapi.run_async(lambda _: coroutine)  # type: ignore[no-any-return]
        return run_blocking(coroutine)


class _Psycopg(Driver):
    def _begin(self) -> list[str]:
        from .. import libpq

        return libpq.begin_statements(self._native)

    async def _execute(self, sql: str) -> str | None:
        from .. import libpq

        return await libpq.run_script(self._native, sql)


class _Asyncpg(Driver):
    def receipt_statement(self, query: str) -> str:
        """asyncpg discards the rows of a script, but passes on its messages. The server always sends an INFO."""
        return f"DO $$ BEGIN RAISE INFO '{_RECEIPT_PREFIX}%', ({query}); END $$"

    def roll_back(self) -> None:
        super().roll_back()
        if self._is_in_transaction:
            self._complete(self._execute("ROLLBACK"))

    def reset(self) -> bool:
        self._dbapi.autocommit = False
        return not self._native.is_closed() and not self._is_in_transaction

    @property
    def _is_in_transaction(self) -> bool:
        # A closed connection has no state to ask for.
        return not self._native.is_closed() and self._native.is_in_transaction()

    def _begin(self) -> list[str]:
        # A listener of the application may have run a statement already.
        if self._is_in_transaction:
            return []
        level = self._dbapi.isolation_level
        # This keeps SQLAlchemy from sending a BEGIN and a ROLLBACK of its own.
        self._dbapi.autocommit = True
        return [f"BEGIN ISOLATION LEVEL {level.replace('_', ' ')}" if level else "BEGIN"]

    async def _execute(self, sql: str) -> str | None:
        receipt = None

        def on_message(_: object, logged: Any) -> None:
            nonlocal receipt
            if logged.message.startswith(_RECEIPT_PREFIX):
                receipt = logged.message.removeprefix(_RECEIPT_PREFIX)

        try:
            self._native.add_log_listener(on_message)
            await self._native.execute(sql)
        except asyncio.CancelledError, TimeoutError:
            # SQLAlchemy would wait for the server to close the connection.
            self._native.terminate()
            raise
        except Exception as error:
            if self._native.is_closed():
                # SQLAlchemy recognizes a disconnect only in its own classes.
                raise self._connection.dialect.loaded_dbapi.InterfaceError(str(error)) from error
            raise
        finally:
            self._native.remove_log_listener(on_message)
        return receipt


class MySqlDriver(Driver):
    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self.allows_multi_statements = mysql.allows_multi_statements(self._native)

    def run_within(self, sql: str, timeout: float) -> str | None:
        """Run the rollback script, whatever the state of SQLAlchemy's transaction."""
        if not self._pooled.is_valid:
            raise UsageError("the enlisted connection has been closed")
        return self._complete(self._execute_within(sql, timeout))

    def roll_back(self) -> None:
        """Send nothing. An XA transaction rejects ROLLBACK, and the scripts that end one leave nothing to roll back."""

    def reset(self) -> bool:
        return self.is_released

    def _begin(self) -> list[str]:
        return []

    async def _execute_within(self, sql: str, timeout: float) -> str | None:
        if not self._connection.dialect.is_async:
            return mysql.run_script_in_thread(self._native, sql, timeout, abandon=self._abandon)
        async with asyncio.timeout(timeout):
            return await self._execute(sql)

    async def _execute(self, sql: str) -> str | None:
        return await mysql.run_script(self._native, sql)

    def _abandon(self) -> None:
        # Invalidating a detached connection does not close it.
        self._pooled.detach()
        self._connection.invalidate()


class _Aiomysql(MySqlDriver):
    async def _execute(self, sql: str) -> str | None:
        async def skip() -> None:
            pass

        # The prepare causes a harmless warning on MariaDB, which the cursor would fetch in another round trip.
        self._native.show_warnings = skip
        try:
            return await super()._execute(sql)
        finally:
            del self._native.show_warnings
