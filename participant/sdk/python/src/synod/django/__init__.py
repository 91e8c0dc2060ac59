"""The integration for Django: PostgreSQL with psycopg 3, and MySQL and MariaDB with mysqlclient or PyMySQL."""

from typing import Any, Unpack

import django

from ..integration import require_version

# No public interface reports the first use of a connection, hands over its `on_commit` hooks, or replaces the
# transaction of ATOMIC_REQUESTS.
require_version("Django", django.__version__, minimum=(5, 2), below=(6, 2))

from django.db import DEFAULT_DB_ALIAS, connections

from .. import UsageError
from ..integration import PublishOptions, publish_statement, reject_in_scope
from ._alias import LocalAlias, RegisteredAlias, local_aliases, registered_aliases
from ._branch import DjangoBranch
from ._interception import intercept
from ._middleware import SynodMiddleware
from ._mysql import MySqlBranch

__all__ = ["SynodMiddleware", "declare_local", "publish", "register"]


def register(using: str = DEFAULT_DB_ALIAS, *, database: str | None = None) -> None:
    """Register a database, once, in `AppConfig.ready`. `database` is its name at the agent, if that has several.

    It then joins each scope that uses it, as if the scope were an `atomic` block. `on_commit` hooks run after the
    global commit. Every other alias in `DATABASES` must be registered too, or passed to `declare_local`.
    """
    connection: Any = connections[using]
    branch_class = _branch_class(connection)
    if not connection.settings_dict["AUTOCOMMIT"]:
        raise UsageError(f"the database {using!r} has `AUTOCOMMIT: False`, which is not supported; remove the setting")
    _check_undeclared(using)
    registered_aliases[using] = RegisteredAlias(using, database, branch_class)
    intercept(connection)


def declare_local(using: str) -> None:
    """Declare, once, in `AppConfig.ready`, that a database such as a read replica never joins a scope.

    Its writes commit on their own even if the transaction aborts, and its reads do not see the transaction's writes.
    """
    if using not in connections:
        raise UsageError(f"there is no database {using!r}; name one of {list(connections)}")
    _check_undeclared(using)
    local_aliases[using] = LocalAlias(using)


def publish(topic: str, body: object, *, using: str = DEFAULT_DB_ALIAS, **options: Unpack[PublishOptions]) -> None:
    """Publish a message if the current transaction commits. A body other than bytes or str is sent as JSON."""
    if using not in registered_aliases:
        reject_in_scope(f"the database {using!r}, which lacks `synod.django.register`, was given to `publish`")
    is_mysql = connections[using].vendor == "mysql"
    with connections[using].cursor() as cursor:
        cursor.execute(*publish_statement("mysql" if is_mysql else "postgres", "%({})s", topic, body, options))


def _check_undeclared(using: str) -> None:
    if using in registered_aliases or using in local_aliases:
        raise UsageError(
            f"the database {using!r} is registered already; call either `register` or `declare_local` once, at startup"
        )


def _branch_class(connection: Any) -> type[DjangoBranch]:
    driver = connection.Database
    match connection.vendor, driver.__name__:
        case "postgresql", "psycopg":
            from ._postgres import PostgresBranch

            return PostgresBranch
        case "mysql", "MySQLdb":
            require_version("mysqlclient", ".".join(map(str, driver.version_info[:3])), minimum=(2, 2, 1))
            return MySqlBranch
        case "mysql", "pymysql":
            # In earlier versions, Django's `is_usable` reconnects, after which a branch's writes would commit alone.
            require_version("PyMySQL", ".".join(map(str, driver.VERSION[:3])), minimum=(1, 2))
            return MySqlBranch
    raise UsageError(
        f"Django on {connection.vendor} with {driver.__name__} is not supported; "
        "use PostgreSQL with psycopg 3, or MySQL or MariaDB with mysqlclient or PyMySQL"
    )
