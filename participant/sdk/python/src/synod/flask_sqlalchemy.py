"""The integration for Flask-SQLAlchemy: in a scope, `db.session` and `Model.query` use the enlisted session."""

import contextlib
import functools
from collections.abc import Iterator
from importlib.metadata import version
from typing import Any

import flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin
from sqlalchemy.util import ScopedRegistry

from . import UsageError, in_scope, sqlalchemy
from .integration import (
    Database,
    reject_in_scope,
    require_interfaces,
    require_tested_version,
    require_version,
    stand_in,
)

__all__ = ["register"]

_VERSION = version("flask-sqlalchemy")
require_version("Flask-SQLAlchemy", _VERSION, minimum=(3, 1))

_UNCOMMITTED = (
    "`db.session` has uncommitted changes at the end of the scope, which Flask-SQLAlchemy would discard; call "
    "`db.session.commit()` to keep them, or `db.session.rollback()` and return an error to abort the transaction"
)


def register(db: SQLAlchemy, app: flask.Flask, *, database: str | None = None) -> None:
    """Register an application's default engine, once, after `db.init_app(app)`.

    `database` is its name at the agent, if that has several. For the engine of another bind key, use
    `synod.sqlalchemy`.
    """
    # No public interface replaces the session behind an existing `db.session`, so this replaces its `registry`.
    require_tested_version("Flask-SQLAlchemy", _VERSION, below=(3, 2))
    require_interfaces("Flask-SQLAlchemy", _VERSION, [(db.session, "registry")])
    require_interfaces("Flask-SQLAlchemy", _VERSION, [(db.session.registry, "createfunc scopefunc")])
    with app.app_context():
        sqlalchemy.register(db.engine, database=database)
    # An application factory uses the same extension for each application.
    if not isinstance(db.session.registry, _SessionRegistry):
        db.session.registry = _SessionRegistry(db)


class _SessionRegistry(ScopedRegistry[Any]):
    """Returns the enlisted session in a scope, and the application context's own session elsewhere."""

    def __init__(self, db: SQLAlchemy) -> None:
        self._db = db
        self._local = db.session.registry
        super().__init__(self._local.createfunc, self._local.scopefunc)
        self._create_session = functools.partial(_create_enlisted_session, db)
        # Synod holds a `Database` only weakly.
        self._local_sessions = _LocalSessions(db, self._local)

    def __call__(self) -> Any:
        if not in_scope():
            return self._local()
        session = sqlalchemy.enlist(self._db.engine, class_=self._create_session)
        sqlalchemy.require_commit(session, _UNCOMMITTED)
        # This makes `remove` close the session, which fails the scope if that would discard changes.
        super().set(session)
        return session

    def has(self) -> bool:
        return super().has() if in_scope() else self._local.has()

    def set(self, session: Any) -> None:
        reject_in_scope("a session with options of its own was assigned to `db.session`")
        self._local.set(session)

    def clear(self) -> None:
        super().clear()
        if not in_scope():
            self._local.clear()


class _LocalSessions(Database[Any]):
    """Keeps the sessions that are not enlisted apart from a scope."""

    def __init__(self, db: SQLAlchemy, registry: ScopedRegistry[Any]) -> None:
        super().__init__(None, max_connections=None, is_async=False)
        self._db = db
        self._registry = registry
        flask.request_started.connect(self._remember_test_transaction)

    def _remember_test_transaction(self, *_: object) -> None:
        """A test often shares its application context with its requests, and so leaves them its session."""
        if stand_in() and self._registry.has():
            vars(flask.g)["_synod_test_transaction"] = _innermost_transaction(self._registry())

    def _commit_test_transaction(self) -> None:
        """Commit what the test has done so far, as the `commit` of the converted code used to."""
        session = self._registry()
        transaction = _innermost_transaction(session)
        if flask.has_request_context():
            belongs_to_test = transaction is flask.g.get("_synod_test_transaction")
        else:
            # The test has called a function directly, and that function may have called `begin`.
            belongs_to_test = transaction is None or transaction.origin is not SessionTransactionOrigin.BEGIN
        if belongs_to_test:
            session.commit()

    def check_opening(self) -> None:
        if not flask.has_app_context() or not self._registry.has():
            return
        root = self._registry().get_transaction()
        # While its `after_commit` listeners run, a session still has the transaction that has ended.
        if root is not None and not root.is_active:
            return
        if stand_in():
            self._commit_test_transaction()
        # The application would expect the scope to have that transaction's writes, locks and settings.
        if self._registry().in_transaction():
            raise UsageError(
                "`db.session` began a transaction before the scope, which cannot take it over; put Synod's decorator "
                "above those that run queries, such as `login_required`, or call `db.session.commit()` before the scope"
            )

    @contextlib.contextmanager
    def suspend(self) -> Iterator[None]:
        """Give each `outside` block its own session, so that it returns the pool's last connection when it ends."""
        if not flask.has_app_context():
            yield
            return
        original = self._registry() if self._registry.has() else None
        self._registry.clear()
        try:
            yield
        finally:
            substitute = self._registry()
            self._registry.clear()
            if original is not None:
                self._registry.set(original)
            _reattach_changed_objects(self._db, substitute)
            substitute.close()


def _innermost_transaction(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


def _create_enlisted_session(db: SQLAlchemy, **options: Any) -> Session:
    session = db.session.session_factory(**options)
    connection = options["bind"]
    choose_bind = session.get_bind

    def get_bind(*args: Any, **kwargs: Any) -> Any:
        # A handler's application context ends before its scope reloads the session's expired objects.
        bind = choose_bind(*args, **kwargs) if flask.has_app_context() else connection
        if bind in (connection, connection.engine):
            return connection
        reject_in_scope(f"`db.session` enlists only the default bind key, and {bind!r} was used")
        return bind

    vars(session)["get_bind"] = get_bind
    _reattach_changed_objects(db, session)
    return session


def _reattach_changed_objects(db: SQLAlchemy, session: Session) -> None:
    """Once Synod has closed a session, add each of its objects to `db.session` when the application changes it.

    Existing code expects one session per application context, so it commits such a change without calling `add`.
    """
    context_id = flask.g.setdefault("_synod_context_id", object())

    def reattach(instance: object) -> None:
        if flask.has_app_context() and flask.g.get("_synod_context_id") is context_id:
            db.session.add(instance)

    @event.listens_for(session, "persistent_to_detached")
    def on_detached(_: Session, instance: object) -> None:
        # During the scope, only the application's own `expunge` detaches an object.
        if instance is not None and not in_scope():
            sqlalchemy.before_detached_change(instance, reattach)
