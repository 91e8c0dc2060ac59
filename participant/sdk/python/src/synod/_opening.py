"""The checks that precede each scope."""

import functools

from ._drivers import install_guards
from ._errors import MISTAKES, UsageError
from ._guard import is_local, open_branch_on, registered_databases
from ._io import Asyncio, Runtime
from ._local_transactions import LocalTransaction, transactions_around_caller
from ._stand_in import stand_in


async def check_opening(runtime: Runtime) -> None:
    """Raise if the caller is in a local transaction that is explicit, or has written."""
    install_guards()
    # A library's own check goes first, since it knows the remedy.
    for database in registered_databases():
        database.check_opening()
    for transaction in transactions_around_caller():
        connection = transaction.connection()
        if connection is not None and _could_split(transaction, connection):
            await _check_has_only_read(transaction, connection, runtime)


def _could_split(transaction: LocalTransaction, connection: object) -> bool:
    driver = transaction.driver
    if open_branch_on(connection) or not driver.is_in_transaction(connection) or _may_belong_to_test(connection):
        return False
    # Another thread may have taken the connection from its pool, and begun that transaction, in the meantime.
    return transaction.is_current and not is_local(driver, connection)


def _may_belong_to_test(connection: object) -> bool:
    if stand_in() is None:
        return False
    return not any(database.has_lent_to_application(connection) for database in registered_databases())


async def _check_has_only_read(transaction: LocalTransaction, connection: object, runtime: Runtime) -> None:
    driver, calls = transaction.driver, transaction.classify_queries()
    if transaction.block_count or transaction.is_explicit or transaction.has_written:
        cause = ""
    elif calls is None:
        return
    else:
        can_wait = not driver.is_async(connection) or (isinstance(runtime, Asyncio) and transaction.is_in_own_thread)
        can_query = can_wait and (driver.serializes_statements or transaction.is_own)
        if can_query and driver.query and not await calls.may_have_written(functools.partial(driver.query, connection)):
            return
        cause = f", which may have written in {', '.join(f'`{name}`' for name in sorted(calls.names))}, and"
    raise UsageError(
        f"a scope was opened inside a local transaction on the database {driver.database_name(connection)!r}"
        f"{cause or ','} whose rollback could not undo it; commit that transaction first, or open the scope first and "
        "use the handle that `enlist` returns. Put work that is independent of that transaction in "
        "`with synod.outside():`. If the transaction is a test's, turn on `synod.testing.TestMode`; "
        f"see {MISTAKES}#opening-a-scope-inside-a-local-transaction"
    )
