"""The interface for a database library, and `outside`."""

import abc
import contextlib
import re
import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any, Literal, NoReturn, cast

from ._blocks import block_only
from ._context import (
    INHERITANCE_REMEDY,
    ambient_scope,
    enclosing_transactions,
    in_scope,
    in_transaction,
    incoming,
    is_managing_branch,
    membership,
    require,
    setting,
    suspended,
    waiting_scope,
)
from ._drivers import install_guards
from ._errors import MISTAKES, DeadlineExceededError, UsageError
from ._guard import add_database, registered_databases
from ._io import run
from ._query_text import query_text
from ._savepoints import Savepoint
from ._slots import Slots
from ._sql import Statement, classify, releases_session_lock, savepoint_statements

Hook = Callable[[], Awaitable[object]]
EngineName = Literal["postgres", "mysql"]

# With other words after it, BEGIN starts a compound statement.
_BEGINS_TRANSACTION = re.compile(
    r"\s*(BEGIN\s*($|;|WORK|TRANSACTION|ISOLATION|READ)|START\s+TRANSACTION"
    r"|(ROLLBACK|ABORT)\s+(WORK\s+|TRANSACTION\s+)?AND\s+CHAIN)",
    re.IGNORECASE,
)

_ENDS_TRANSACTION = re.compile(r"\s*(ABORT|COMMIT|END|ROLLBACK(?!\s+((WORK|TRANSACTION)\s+)?TO\b))\b", re.IGNORECASE)


class Branch(abc.ABC):
    """A scope's local transaction, on a connection from the application's pool.

    The scope calls `begin` and `run` with the agent's begin script, and lets the application work. It then calls
    `flush`, `finish`, `run` with the end script, `close` and `settle`. After an error, it skips to `close`; on MySQL
    and MariaDB, it first calls `run` with the rollback script.
    For a blocking library, the coroutines block and never suspend.

    The engine `"local"` is for the test mode. Such a branch begins an ordinary transaction, and ends it through
    `StandIn.hold`.
    """

    def __init__(self, engine: EngineName | Literal["local"]) -> None:
        self.engine = engine
        self.allows_multi_statements = engine == "postgres"
        """Whether `run` accepts several statements in one string."""
        self.must_destroy = False
        """Set after a script has failed. The connection may lead to a former primary, so `close` must destroy it."""
        self.is_rollback_only = False
        """Set this if the application has asked the library to roll back. A view that joins keeps its response."""
        self.__scope = require()
        # The scope sets these before `begin`.
        self._database: Database[Any] | None = None
        self._database_name = ""
        self._holds_connection = False
        # Whether a guard sees the connection's statements, without which `_has_statements` may be wrong.
        self._reports_statements = False
        self._has_statements = False
        self.__has_written = False
        # The library's open local transactions.
        self.__savepoints: list[Savepoint] = []
        # The open savepoints that were created with SQL, each with its name.
        self.__named_savepoints: list[tuple[str, Savepoint]] = []

    @abc.abstractmethod
    async def begin(self) -> list[str]:
        """Return the statements to send before the begin script: on PostgreSQL, `BEGIN` with the isolation level."""

    @abc.abstractmethod
    async def run(self, sql: str, *, timeout: float | None) -> str | None:
        """Run SQL without parameters, and without beginning a transaction. See "Scripts" in the agent protocol.

        Read all results, and return the value in the last row, if there is one. Raise after `timeout` seconds, which
        is set only for the rollback script of MySQL and MariaDB.
        """

    def receipt_statement(self, query: str) -> str:
        """Override this if the driver discards a script's rows, to pass the query's value to `run` in another way."""
        return query

    async def flush(self) -> None:  # noqa: B027
        """Send an ORM's pending changes. The work may continue afterwards."""

    @abc.abstractmethod
    async def finish(self) -> list[Hook]:
        """Make the last writes, revoke the application's handle, and return the after-commit hooks."""

    @abc.abstractmethod
    async def close(self, *, failed: bool) -> None:
        """Return the connection to its pool without an open transaction, or destroy it.

        Unless the branch has `failed`, it may commit, even if its connection must be destroyed.
        """

    async def abandon(self) -> None:  # noqa: B027
        """Make the pool replace the connection of a hung handler. The agent ends its transaction.

        This runs in another thread or task than the handler, which may be in a statement. If the handler ever returns,
        `close` follows, with `must_destroy` set.
        """

    def settle(self, *, aborted: bool) -> None:  # noqa: B027
        """Update an ORM's objects to match the outcome, without I/O. Called only after `close(failed=False)`.

        `aborted` is true only if the abort is known. It is false after a callee's vote, and if the outcome is in doubt.
        """

    def check_statement(self) -> None:
        """Call this before each statement. It raises if the scope has ended, or the caller is not part of it."""
        if not is_managing_branch.get():
            self.__scope.check_caller()
            self.__scope.savepoints.on_use(self._database)

    def check_sql(self, sql: object) -> None:
        """Call this with each statement's SQL, in any type that the driver accepts. It raises for a `BEGIN`."""
        if is_managing_branch.get():
            return
        sql = query_text(sql)
        if _BEGINS_TRANSACTION.match(sql):
            self.reject(
                "the work began a transaction with SQL on an enlisted connection, where Synod cannot track it; "
                "use the library's own local transactions"
            )
        # The agent's scripts make the server reject a COMMIT. In test mode, it would also commit the test's rows.
        if self.engine == "local" and _ENDS_TRANSACTION.match(sql):
            self.reject("the work ended its transaction with SQL; leave that to the scope")
        self._on_statement(sql)
        for statement in savepoint_statements(sql):
            self.__track_savepoint(statement)

    async def wait_for_lock(self) -> None:
        """An async library calls this after `check_sql`, and before it sends the statement.

        While another task of the scope waits in `lock`, the statement could take a snapshot that precedes the lock.
        """
        if not is_managing_branch.get():
            await self.__scope.wait_for_lock()

    def on_driver_statement(self, sql: str) -> None:  # noqa: B027
        """Override this to see each statement of the work before the driver sends it, even if it bypasses the library.

        It is called only for the drivers that Synod guards. `sql` may have placeholders for names and values.
        """

    def _on_statement(self, sql: str) -> None:
        kind = classify(sql).kind
        self._has_statements |= kind in ("read", "call", "write")
        if self.__has_written and kind in ("read", "call") and releases_session_lock(sql):
            self.reject(
                "the work released an advisory lock before its writes have committed, so the next holder would miss "
                "them; lock the row with `SELECT ... FOR UPDATE`, or use `pg_advisory_xact_lock`"
            )
        if kind in ("call", "write"):
            self.on_write()
        # In this order, another thread's `lock` either sees the statement or delays it.
        if not self.__scope.is_async:
            run(self.wait_for_lock())

    def __track_savepoint(self, statement: Statement) -> None:
        kind, name = statement.kind, statement.savepoint
        savepoints = self.__named_savepoints
        if kind == "savepoint":
            savepoints.append((name, self.__scope.savepoints.begin(self._database)))
            return
        matches = [index for index, (known, _) in enumerate(savepoints) if known == name]
        if not matches:
            return
        if kind == "rollback_to":
            savepoints[matches[-1]][1].roll_back()
        # A rollback keeps the savepoint itself, and removes the later ones.
        kept_count = matches[-1] + 1 if kind == "rollback_to" else matches[-1]
        while len(savepoints) > kept_count:
            savepoints.pop()[1].release()

    def on_write(self) -> None:
        """Report a change that an ORM will send later. Another database's savepoint could not undo it."""
        self.__has_written = True
        self.__scope.savepoints.record_write(self._database, self._database_name)

    def prevent_commit(self, error: BaseException) -> None:
        """Make the scope fail at its end."""
        self.__scope.prevent_commit(error)

    def reject(self, message: str) -> NoReturn:
        """Raise a `UsageError`, which fails the scope even if the application catches it."""
        self.__scope.reject(message)

    def on_savepoint_begin(self) -> None:
        """Report a local transaction. The scope fails if it is left open."""
        self.__savepoints.append(self.__scope.savepoints.begin(self._database))

    def on_savepoint_end(self, *, rolled_back: bool) -> None:
        """Report the end of the latest local transaction. The scope fails if a rollback undoes too much or little."""
        savepoint = self.__savepoints.pop()
        if rolled_back:
            savepoint.roll_back()
        savepoint.release()

    @property
    def has_open_savepoint(self) -> bool:
        return bool(self.__savepoints)

    @property
    def is_in_scope_thread(self) -> bool:
        """Whether the caller runs in the thread that will prepare and close the branch."""
        return threading.current_thread() is self.__scope.thread

    @property
    def is_shared(self) -> bool:
        """Whether another task or thread may be using the connection."""
        return bool(self.__scope.shared_work)


class Database[B: Branch]:
    """A registered pool. An integration creates one in its `register`, and keeps it for as long as the pool exists.

    `name` is the database's name at the agent. `max_connections` is the pool's limit, if it has one.
    """

    def __init__(self, name: str | None, *, max_connections: int | None, is_async: bool) -> None:
        if max_connections is not None and max_connections < 2:
            raise UsageError(
                f"the pool is limited to {max_connections} connection, but branches leave the last one to `outside` "
                "and to steps; allow at least 2"
            )
        self.name = name
        self.is_async = is_async
        self.__slots = None if max_connections is None else Slots(max_connections)
        add_database(self)
        install_guards()

    async def enlist(self, connect: Callable[[float], Awaitable[B]], *, has_connection: bool = False) -> B:
        """Return the current scope's branch. The first call creates it with `connect(timeout)`.

        That waits until the pool has a connection to spare, unless the caller already `has_connection`. `connect`
        should wait for its own pool for at most `timeout` seconds.
        """
        scope = require(is_async=self.is_async)
        slots = None if has_connection else self.__slots
        return cast(B, await scope.enlist(self, slots, connect))

    def deferred_operations(self) -> list[Any] | None:
        """Return the current transaction's list for operations that need no branch until a statement follows them.

        This is for a library that enlists implicitly, and owns the list's contents. The result is None outside a
        transaction, and in any thread but the scope's own.
        """
        scope = ambient_scope()
        if scope is None or not in_scope() or not in_transaction() or scope.thread is not threading.current_thread():
            return None
        return scope.deferred_operations.setdefault(self, [])

    def begin_savepoint(self) -> Savepoint:
        """Report a local transaction of the current scope that begins before the branch does."""
        return require().savepoints.begin(self)

    def needs_checks(self) -> bool:
        """Return false if `check_unenlisted` and the checks of the deadline have nothing to do, which is faster."""
        request = incoming.get()
        is_in_call = request is not None and (request.carries_transaction or request.is_pending)
        return is_in_call or membership.get() is not None or suspended.get() is not None

    def check_unenlisted(self) -> None:
        """Call this before the pool lends a connection, and before each statement that is not in a branch."""
        if is_managing_branch.get():
            return
        reject_in_scope("a registered pool was used")
        if request := incoming.get():
            request._check_local_statement()

    def check_outside_deadline(self) -> None:
        """Raise if the caller is in `outside`, and the scope's branch in this database is past its deadline.

        A statement that waits for that branch's locks gets them when the branch expires. It must not commit then.
        """
        scope = waiting_scope()
        if scope and scope.has_branch_in(self) and scope.is_expired:
            raise DeadlineExceededError(
                "the deadline expired in `outside` or a step's try; make sure that its statements do not need a row "
                "that the transaction has locked"
            )

    @contextlib.contextmanager
    def outside_deadline(self, cancel: Callable[[], object]) -> Iterator[None]:
        """Apply `check_outside_deadline` around a blocking statement, and `cancel` it from a thread at the deadline.

        `cancel` is also called after an exception, and should do nothing if the statement has ended.
        """
        scope = waiting_scope()
        if scope is None or not scope.has_branch_in(self):
            yield
            return
        self.check_outside_deadline()
        timer = threading.Timer(scope.remaining, cancel)
        timer.start()
        try:
            yield
        except BaseException as error:
            # After a signal handler's exception, the statement still waits, and would commit after the rollback.
            with contextlib.suppress(Exception):
                cancel()
            if isinstance(error, Exception):
                self.check_outside_deadline()
            raise
        finally:
            # A late cancellation would hit the connection's next statement.
            timer.cancel()
            timer.join()

    def check_opening(self) -> None:
        """Override this to raise if the caller, which is about to open a scope, is in a local transaction.

        The scope's calls would stay committed after that transaction's rollback, even if it never uses this database.
        """

    def check_work(self, arguments: Sequence[object]) -> None:
        """Override this to raise if any scope's work, which was given `arguments`, has left changes unenlisted."""

    def is_local(self, connection: object) -> bool:
        """Override this to exempt a driver's connection from the guards, because its database never joins a scope."""
        return False

    def has_lent_to_application(self, connection: object) -> bool:
        """Override this if a driver's connection is known not to be a test's own.

        In test mode, a scope may begin inside the transaction of any other connection.
        """
        return False

    def enlist_implicitly(self) -> None:
        """Override this if the library needs no `enlist`. It is called for a handler that has run no statement."""

    def accept_redirection(self, pool: object, target: object) -> bool:
        """Override this for `TestMode.redirect`. Return whether `pool` is this one, and raise for a bad `target`."""
        return False

    def suspend(self) -> contextlib.AbstractContextManager[None]:
        """Override this if the library binds a connection to the thread, to bind another one during `outside`."""
        return contextlib.nullcontext()


@block_only
@contextlib.contextmanager
def outside() -> Iterator[None]:
    """Run a block outside the current scope, in blocking or async code. Its work commits on its own.

    It uses other connections, so it cannot see the scope's writes, and must not need rows that the scope has locked.
    A task that is created in the block is independent of the scope, and may outlive it.
    """
    member = membership.get()
    with contextlib.ExitStack() as stack:
        stack.enter_context(setting(membership, None))
        stack.enter_context(setting(incoming, None))
        stack.enter_context(setting(enclosing_transactions, ()))
        if member and member.includes_caller():
            stack.enter_context(setting(suspended, member))
            for database in registered_databases():
                stack.enter_context(database.suspend())
        yield


def reject_in_scope(action: str) -> None:
    """Fail the context's scope, if there is one, because `action` would take effect outside it."""
    member = membership.get()
    if member and in_scope():
        scope = member.scope
        place = "inside a Synod scope" if scope.is_open else "by code that has outlived its Synod scope"
        scope.reject(
            f"{action} {place} without being enlisted, so its work would commit on its own; use the handle that "
            "`enlist` returns while the scope is open, or `with synod.outside():` for work that is independent of it. "
            "If an ORM object was loaded before the scope, load it again inside"
            f"{'' if member.includes_caller() else INHERITANCE_REMEDY}; "
            f"see {MISTAKES}#using-the-pool-without-enlisting-it"
        )


def on_object_created(instance: object) -> None:
    """Report that an ORM has created or loaded an object."""
    scope = ambient_scope()
    if scope and scope.is_retry and scope.is_open:
        scope.created_objects[id(instance)] = instance


def check_object_saved(instance: object) -> None:
    """Call this before an ORM saves an object. It fails a retry unless that attempt has created the object."""
    scope = ambient_scope()
    if scope and scope.is_retry and id(instance) not in scope.created_objects:
        scope.reject(
            f"the work cannot be retried, because it saves a {type(instance).__name__} that it has not loaded itself, "
            "and the failed attempt may have changed that object; load it inside the work, or remove `max_attempts`"
        )
