"""The checks that precede each scope."""

from ._database import registered_databases
from ._drivers import install_guards
from ._guard import check_no_local_transaction


def check_opening() -> None:
    """Raise if the caller is in a local transaction. A library's own check goes first, since it knows the remedy."""
    install_guards()
    for database in registered_databases():
        database.check_opening()
    check_no_local_transaction()
