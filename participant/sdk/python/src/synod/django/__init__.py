"""The integration for Django: PostgreSQL with psycopg 3, and MySQL and MariaDB with mysqlclient or PyMySQL."""

from collections.abc import Iterable
from typing import Any, Unpack
from urllib.parse import quote

import django

from ..integration import require_version

require_version("Django", django.__version__, minimum=(5, 2))

from django.db import DEFAULT_DB_ALIAS, connections

from .. import OutgoingMessage, UsageError
from ..integration import Publication, PublishManyOptions, PublishOptions, reject_in_scope, stand_in
from ._alias import ONLY_IN_TEST_MODE, LocalAlias, RegisteredAlias, local_aliases, registered_aliases
from ._branch import DjangoBranch
from ._interception import check_version, intercept
from ._middleware import SynodMiddleware
from ._mysql import MySqlBranch
from ._test_adapter import undo_on_rollback

__all__ = ["SynodMiddleware", "database_url", "declare_local", "publish", "publish_many", "register"]


def register(using: str = DEFAULT_DB_ALIAS, *, database: str | None = None) -> None:
    """Register a database, once, in `AppConfig.ready`. `database` is its name at the agent, if that has several.

    It then joins each scope that uses it, as if the scope were an `atomic` block. `on_commit` hooks run after the
    global commit. Every other alias in `DATABASES` must be registered too, or passed to `declare_local`.
    SQLite is accepted, but works only in test mode.
    """
    connection: Any = connections[using]
    check_version(connection)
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
    _publish(using, Publication([(topic, body, options)]))


def publish_many(
    messages: Iterable[OutgoingMessage], *, using: str = DEFAULT_DB_ALIAS, **options: Unpack[PublishManyOptions]
) -> None:
    """Like `publish`, for any number of messages in one statement. If one is invalid, none is published."""
    _publish(using, Publication.of_many(messages, options))


def _publish(using: str, publication: Publication) -> None:
    if not publication:
        return
    alias = registered_aliases.get(using)
    if alias is None:
        reject_in_scope(f"the database {using!r}, which lacks `synod.django.register`, was given to `publish`")
    connection = connections[using]
    if replacement := stand_in():
        # These enlist the connection, and fail where the statement would.
        connection.ensure_connection()
        connection.validate_no_broken_transaction()
        undo_on_rollback(connection, publication.record(replacement))
        return
    if connection.vendor == "sqlite":
        raise UsageError(ONLY_IN_TEST_MODE)
    is_mysql = connection.vendor == "mysql"
    with connection.cursor() as cursor:
        cursor.execute(*publication.statement("mysql" if is_mysql else "postgres", "%({})s"))
    publication.send_hint(alias.name if alias else None)


def database_url(using: str = DEFAULT_DB_ALIAS) -> str:
    """Return a database's URL for `synod.testing.dev_agent`, without its `OPTIONS`. Tests get the test database."""
    connection = connections[using]
    if connection.vendor == "sqlite":
        raise UsageError(ONLY_IN_TEST_MODE)
    settings = connection.settings_dict
    user, password, name = (quote(settings[key] or "", safe="") for key in ("USER", "PASSWORD", "NAME"))
    login = f"{user}:{password}" if password else user
    host = settings["HOST"] or "localhost"
    # The host may be an IPv6 address, or the directory of a socket.
    address = f"[{host}]" if ":" in host else quote(host, safe="")
    port = f":{settings['PORT']}" if settings["PORT"] else ""
    return f"{connection.vendor}://{login}@{address}{port}/{name}"


def _check_undeclared(using: str) -> None:
    if using in registered_aliases or using in local_aliases:
        raise UsageError(
            f"the database {using!r} is registered already; call either `register` or `declare_local` once, at startup"
        )


def _branch_class(connection: Any) -> type[DjangoBranch] | None:
    driver = connection.Database
    match connection.vendor, driver.__name__:
        case "sqlite", _:
            return None
        case "postgresql", "psycopg":
            from .. import libpq
            from ._postgres import PostgresBranch

            libpq.check_version()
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
