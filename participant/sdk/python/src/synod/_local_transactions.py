"""Remembers the open transactions on connections that Synod does not manage, and which code is inside each.

A scope must not begin in one, because it would stay committed after that transaction's rollback. The context of the
code that has begun a transaction, or has written in it, refers to that transaction. Tasks inherit the context, so the
reference counts only until that particular transaction has ended.
"""

import asyncio
import functools
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ._context import enclosing_transactions, incoming, is_managing_branch
from ._routines import FunctionCalls
from ._sql import Statement, classify, known_reads

_WRITING_WORDS = frozenset(("INSERT", "UPDATE", "DELETE", "insert", "update", "delete"))

# How many characters of a transaction's queries may wait for their classification.
_MAX_UNCLASSIFIED_LENGTH = 1 << 20


@dataclass(frozen=True)
class Driver:
    """What the guards need to know about a library's connections."""

    database_name: Callable[[Any], object]
    is_in_transaction: Callable[[Any], bool]
    # Whether the next statement is known to commit on its own.
    commits_next: Callable[[Any], bool] = lambda _: False
    # False if a library above the driver may send BEGIN for a transaction that the application has not asked for.
    is_begin_explicit: Callable[[Any], bool] = lambda _: True
    # Whether the driver puts a statement's values in its text, so that no text recurs.
    has_values_in_text: bool = False
    # The rest is for `FunctionCalls`.
    dialect: Callable[[Any], str] = lambda _: ""
    query: Callable[[Any, str], Awaitable[Sequence[Sequence[Any]]]] | None = None
    is_async: Callable[[Any], bool] = lambda _: False
    # Whether a statement waits for another task's or thread's on the same connection.
    serializes_statements: bool = False


class LocalTransaction:
    """Each local transaction that writes creates one, so this does as little as it can."""

    # The number of the library's transaction blocks that are open.
    block_count = 0
    is_explicit = False
    has_written = False
    _calls: FunctionCalls | None = None
    _unclassified: list[str] | None = None
    _unclassified_length = 0
    # The last code to join this transaction.
    _task: weakref.ref[asyncio.Task[Any]] | None = None
    _thread_id = 0
    _request: weakref.ref[Any] | None = None

    def __init__(self, driver: Driver, connection: object) -> None:
        key = self._key = id(connection)
        # The callback gets the reference, which is the default of `pop`.
        self.connection = weakref.ref(connection, functools.partial(open_transactions.pop, key))
        self.driver = driver
        self.began_at = time.monotonic()

    @property
    def is_current(self) -> bool:
        """Whether it is the connection's latest transaction. It may have ended since the last statement."""
        return open_transactions.get(self._key) is self

    @property
    def is_in_own_thread(self) -> bool:
        return self._thread_id == threading.get_ident()

    @property
    def is_own(self) -> bool:
        """Whether the caller is the task or thread that has used it, and has not merely inherited it."""
        task = self._task() if self._task else None
        return (self.is_in_own_thread and task is _current_task()) or self.is_from_own_request

    @property
    def is_from_own_request(self) -> bool:
        """A framework moves a request between its task and threads. Two tasks, however, run independently."""
        task = self._task() if self._task else None
        are_both_tasks = task is not None and not task.done() and _current_task() not in (task, None)
        request = self._request() if self._request else None
        return request is not None and request is incoming.get() and not are_both_tasks

    def join(self) -> None:
        """Record that the caller is inside this transaction, as are the tasks that it starts from now on."""
        enclosing: tuple[LocalTransaction, ...] = ()
        for other in enclosing_transactions.get():
            if open_transactions.get(other._key) is other:
                enclosing += (other,)
        enclosing_transactions.set((*enclosing, self))
        task, request = _current_task(), incoming.get()
        self._task = weakref.ref(task) if task else None
        self._thread_id = threading.get_ident()
        self._request = weakref.ref(request) if request else None

    def add_query(self, sql: str) -> None:
        """Keep a query for later, because most transactions never meet a scope."""
        if self._unclassified is None:
            self._unclassified = []
        self._unclassified.append(sql)
        self._unclassified_length += len(sql)
        if self._unclassified_length > _MAX_UNCLASSIFIED_LENGTH:
            self.classify_queries()

    def classify_queries(self) -> FunctionCalls | None:
        """Bring `has_written` up to date, and return the unknown functions that the transaction has called."""
        queries, self._unclassified, self._unclassified_length = self._unclassified, None, 0
        for sql in queries or ():
            self.add_statement(classify(sql))
        return self._calls

    def add_statement(self, statement: Statement) -> None:
        if statement.kind == "write":
            self.has_written = True
        elif statement.kind == "call":
            self._calls = self._calls or FunctionCalls(self.driver.dialect(self.connection()))
            self._calls.names |= statement.functions


# By the connection's id, because this is read for each statement, and a `WeakKeyDictionary` takes much longer.
# A transaction that is implicit and is known to have only read has no entry.
open_transactions: dict[int, LocalTransaction] = {}


def record_statement(driver: Driver, connection: object, sql: str) -> None:
    """This runs for most statements outside a scope, so the usual ones must take few calls."""
    transaction = open_transactions.get(id(connection))
    if transaction is not None and not driver.is_in_transaction(connection):
        transaction = None
        open_transactions.pop(id(connection), None)
    first_word = sql[:6]
    if first_word in _WRITING_WORDS:
        if transaction is not None and transaction in enclosing_transactions.get():
            transaction.has_written = True
        elif not driver.commits_next(connection):
            _join(driver, connection).has_written = True
    elif driver.has_values_in_text and first_word in ("SELECT", "select"):
        if not driver.commits_next(connection):
            _join(driver, connection).add_query(sql)
    elif sql not in known_reads:
        _record_classified(driver, connection, classify(sql))


def _record_classified(driver: Driver, connection: object, statement: Statement) -> None:
    if statement.kind == "read" or is_managing_branch.get():
        return
    if statement.begins_transaction and driver.is_begin_explicit(connection):
        on_explicit_begin(driver, connection)
    elif statement.kind == "end":
        on_end(connection)
    elif statement.kind in ("write", "call") and not driver.commits_next(connection):
        _join(driver, connection).add_statement(statement)


def on_explicit_begin(driver: Driver, connection: object) -> None:
    _join(driver, connection).is_explicit = True


def on_block_begin(driver: Driver, connection: object) -> None:
    """Report that the application has entered the library's own block for a transaction or a savepoint."""
    _join(driver, connection).block_count += 1


def on_block_end(connection: object) -> None:
    # The block may be older than the guard.
    if transaction := open_transactions.get(id(connection)):
        transaction.block_count = max(transaction.block_count - 1, 0)


def on_end(connection: object) -> None:
    open_transactions.pop(id(connection), None)


def forget_if_ended(driver: Driver, connection: object) -> None:
    """Call this before anything but a statement that may begin the connection's next transaction."""
    if id(connection) in open_transactions and not driver.is_in_transaction(connection):
        on_end(connection)


def transactions_around_caller() -> list[LocalTransaction]:
    enclosing = enclosing_transactions.get()
    return [each for each in list(open_transactions.values()) if each in enclosing or each.is_from_own_request]


def _join(driver: Driver, connection: object) -> LocalTransaction:
    transaction = open_transactions.get(id(connection))
    if transaction is None:
        transaction = open_transactions[id(connection)] = LocalTransaction(driver, connection)
    if transaction not in enclosing_transactions.get():
        transaction.join()
    return transaction


def _current_task() -> asyncio.Task[Any] | None:
    # Without an event loop, `current_task` raises an exception, which takes several times as long as all of this.
    loop = asyncio._get_running_loop()
    return asyncio.current_task(loop) if loop else None
