import contextlib
import queue

import pytest
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.track_modifications import models_committed
from sqlalchemy import make_url, text
from sqlalchemy.exc import IntegrityError
from support import DEBIT, UNENLISTED, Abort, assert_can_begin, wsgi_client

import synod
from synod.flask import SynodMiddleware
from synod.flask_sqlalchemy import register
from synod.integration import wait_for_hooks
from synod.sqlalchemy import publish

db = SQLAlchemy()


class Account(db.Model):
    __tablename__ = "accounts"
    id = db.Column(db.Integer, primary_key=True)
    balance = db.Column(db.Integer)


class Archived(db.Model):
    __bind_key__ = "archive"
    id = db.Column(db.Integer, primary_key=True)


@pytest.fixture
def app(synod_database_url, balances):
    app = Flask(__name__)
    app.config.update(
        SQLALCHEMY_DATABASE_URI=make_url(synod_database_url).set(drivername="postgresql+psycopg"),
        SQLALCHEMY_BINDS={"archive": "sqlite://"},
        SQLALCHEMY_TRACK_MODIFICATIONS=True,
    )
    db.init_app(app)
    register(db, app)
    app.wsgi_app = SynodMiddleware(app)
    yield app
    with app.app_context():
        assert db.engine.pool.checkedout() == 0
        db.engine.dispose()


def debit():
    account = Account.query.filter_by(id=1).first_or_404()
    account.balance -= 10
    db.session.commit()
    return account


def test_existing_view_and_its_signal_follow_the_outcome(app, client, balances):
    signalled = []

    @app.post("/<int:status>")
    @client.transactional
    def view(status):
        return str(debit().balance), status

    with models_committed.connected_to(lambda *_, changes: signalled.append(db.get_or_404(Account, 1).balance)):
        assert [app.test_client().post(f"/{status}").text for status in (409, 200)] == ["90", "90"]
    assert signalled == balances() == [90]


def test_callees_signal_follows_the_commit_in_its_application_context(app, client, balances):
    signalled = []
    app.post("/")(client.join(lambda: str(debit().balance)))
    with models_committed.connected_to(lambda *_, changes: signalled.append(db.get_or_404(Account, 1).balance)):
        with client.transaction():
            wsgi_client(app).post("/")
            assert signalled == []
        wait_for_hooks()
    assert signalled == [90]


@pytest.mark.parametrize("is_test_mode", [False, True])
def test_signal_of_a_local_commit_can_begin_a_scope(request, app, balances, is_test_mode):
    if is_test_mode:
        request.getfixturevalue("synod_test_mode")
    client = request.getfixturevalue("client")
    with app.app_context(), models_committed.connected_to(lambda *_, changes: assert_can_begin(client)):
        debit()
    assert balances() == [90]


def test_earlier_transaction_and_its_objects_are_rejected(app, client, balances):
    with app.app_context():
        earlier = db.session.get(Account, 1)
        with pytest.raises(synod.UsageError, match="before the scope"), client.transaction():
            raise Abort
        db.session.commit()
        client.transactional(debit)()
        assert earlier.balance == 90
        db.session.commit()
        with pytest.raises(synod.UsageError, match=UNENLISTED), client.transaction():
            earlier.balance = 0
    assert balances() == [90]


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("in_second_scope", [False, True])
def test_change_to_an_object_of_an_ended_scope_is_saved(app, client, balances, commits, in_second_scope):
    with app.app_context():
        with contextlib.suppress(Abort), client.transaction():
            account = debit()
            if not commits:
                raise Abort
        with client.transaction() if in_second_scope else contextlib.nullcontext():
            account.balance = 1
            db.session.commit()
    assert balances() == [1]


def test_change_to_an_object_from_outside_is_saved(app, client, balances):
    with app.app_context(), client.transaction():
        with synod.outside():
            account = db.session.get(Account, 1)
        account.balance = 1
        db.session.commit()
    assert balances() == [1]


def test_expunged_object_and_that_of_another_context_stay_detached(app, client, balances):
    with app.app_context():
        cached = client.transactional(debit)()
    with app.app_context(), client.transaction():
        expunged = db.session.get(Account, 1)
        db.session.expunge(expunged)
        cached.balance = expunged.balance = 1
    assert balances() == [90]


def test_outside_has_its_own_session(app, client, balances):
    with app.app_context(), pytest.raises(Abort), client.transaction():
        with synod.outside():
            assert debit().balance == 90
        assert db.engine.pool.checkedout() == 0
        debit()
        raise Abort
    assert balances() == [90]


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: Archived.query.all(), "default bind key"),
        (lambda: db.session.add(Archived()), "default bind key"),
        (lambda: db.session.remove(), "uncommitted changes"),
        (lambda: db.session.rollback(), "ended the transaction"),
        (lambda: db.engine.connect(), UNENLISTED),
    ],
)
def test_mistake_fails_the_scope_even_if_it_is_ignored(app, client, balances, mistake, message):
    with app.app_context(), pytest.raises(synod.UsageError, match=message), client.transaction():
        db.session.add(Account(balance=5))
        with contextlib.suppress(synod.UsageError):
            mistake()
    assert balances() == [100]


def test_function_needs_a_commit_only_if_it_has_written(app, client, balances, functions):
    def call(function):
        db.session.execute(text(f"SELECT balance FROM {function}"))

    with app.app_context():
        with pytest.raises(synod.UsageError, match="uncommitted changes"), client.transaction():
            call("debit(150)")
        with client.transaction():
            call("debit(10)")
            db.session.commit()
            with contextlib.suppress(Abort), db.session.begin_nested():
                call("debit(150)")
                raise Abort
            call("balance_of(1)")
            db.session.execute(text("SELECT * FROM accounts FOR UPDATE"))
    assert balances() == [90]


def raw_cursor(db):
    return db.session.connection().connection.cursor()


@pytest.mark.parametrize("write", [DEBIT, "SELECT balance FROM debit(10)"])
def test_write_on_the_drivers_cursor_needs_a_commit(app, client, balances, functions, write):
    with app.app_context():
        with pytest.raises(synod.UsageError, match="uncommitted changes"), client.transaction():
            raw_cursor(db).execute(write)
        with client.transaction():
            raw_cursor(db).execute(write)
            db.session.commit()
            with contextlib.suppress(Abort), db.session.begin_nested():
                raw_cursor(db).execute(write)
                raise Abort
    assert balances() == [90]


def test_read_on_the_drivers_cursor_needs_no_commit(app, client, balances, functions):
    with app.app_context(), client.transaction():
        debit()
        cursor = raw_cursor(db)
        with cursor.copy("COPY accounts (balance) TO STDOUT") as copy:
            assert list(copy.rows()) == [("90",)]
        assert cursor.execute("SELECT balance FROM balance_of(1)").fetchall() == [(90,)]
    assert balances() == [90]


def test_function_on_the_drivers_cursor_works_in_a_pipeline(app, client, balances, functions):
    with app.app_context(), client.transaction():
        cursor = raw_cursor(db)
        with cursor.connection.pipeline():
            cursor.execute("SELECT balance FROM debit(10)")
        db.session.commit()
    assert balances() == [90]


def test_function_needs_a_commit_on_mysql_only_if_it_can_write(mysql_agent, mysql_url, mysql_functions):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = make_url(mysql_url).set(drivername="mysql+pymysql")
    db = SQLAlchemy(app)
    register(db, app)
    with app.app_context(), contextlib.closing(synod.Client(mysql_agent)) as client:
        execute = client.transactional(lambda sql: db.session.execute(text(sql)).all())
        execute("SELECT id, year(now()), balance_of(id) FROM accounts")
        with pytest.raises(synod.UsageError, match="uncommitted changes"):
            execute("SELECT 1, charge(150)")
        db.engine.dispose()
    assert mysql_functions() == [100]


def test_write_on_the_drivers_cursor_needs_a_commit_on_mysql(mysql_agent, mysql_url, mysql_functions):
    app = Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = make_url(mysql_url).set(drivername="mysql+pymysql")
    db = SQLAlchemy(app)
    register(db, app)

    def fail_to_insert():
        with pytest.raises(IntegrityError):
            db.session.execute(text("INSERT INTO accounts (id) VALUES (1)"))

    with app.app_context(), contextlib.closing(synod.Client(mysql_agent)) as client:
        with client.transaction():
            fail_to_insert()
        with pytest.raises(synod.UsageError, match="uncommitted changes"), client.transaction():
            fail_to_insert()
            raw_cursor(db).execute(DEBIT)
        db.engine.dispose()
    assert mysql_functions() == [100]


def test_consumer_pushes_its_own_context(app, client, balances):
    debited = queue.Queue()

    @client.consumer("flask")
    def consume(message):
        with app.app_context():
            debited.put(debit())

    with client.workers():
        with app.app_context(), client.transaction():
            publish(db.session, "flask", "")
            db.session.commit()
        account = debited.get(timeout=60)
    assert [account.balance] == balances() == [90]


@pytest.mark.parametrize("flushes", [False, True])
def test_changes_that_the_view_has_not_committed_abort(app, client, balances, caplog, flushes):
    @app.post("/")
    @client.transactional
    def refuse():
        db.session.get(Account, 1).balance -= 150
        if flushes:
            db.session.flush()
        return "insufficient funds"

    assert (app.test_client().post("/").status_code, balances()) == (500, [100])
    assert "`db.session.commit()` to keep them, or `db.session.rollback()`" in caplog.text


def test_changes_that_a_savepoint_has_undone_need_no_commit(app, client, balances):
    with app.app_context(), client.transaction():
        debit()
        with contextlib.suppress(Abort), db.session.begin_nested():
            db.session.add(Account(balance=5))
            db.session.flush()
            raise Abort
    assert balances() == [90]
