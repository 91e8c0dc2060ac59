import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

import anyio
import httpx
import pytest
from fastapi import APIRouter, BackgroundTasks, Depends, FastAPI, HTTPException, Request, Response
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.orm import Session
from support import DEBIT, OPEN_ACCOUNT, Abort, Account, call_unavailable_service, registered_engine, serve, wait_until

import synod
import synod.httpx
from synod.fastapi import SynodMiddleware, SynodRoute
from synod.sqlalchemy import async_enlist, enlist


class AccountBody(BaseModel):
    balance: int
    version: int


def start_and_stop(app):
    received = asyncio.Queue()
    received.put_nowait({"type": "lifespan.startup"})
    received.put_nowait({"type": "lifespan.shutdown"})
    asyncio.run(app({"type": "lifespan"}, received.get, asyncio.Queue().put))


@pytest.fixture
def app():
    app = FastAPI()
    app.add_middleware(SynodMiddleware)
    app.router.route_class = SynodRoute
    return app


@pytest.fixture
def get_db(engine):
    def get_db():
        with enlist(engine) as db:
            yield db
            db.commit()

    return get_db


@pytest.mark.parametrize("is_set_up", [True, False])
@pytest.mark.parametrize("path", ["/statement", "/attribute"])
def test_ordinary_session_dependency_fails(app, client, engine, balances, caplog, is_set_up, path):
    app = app if is_set_up else FastAPI()

    def get_db():
        with Session(engine) as db:
            yield db
            db.commit()

    def get_account(db: Annotated[Session, Depends(get_db)]):
        return db.get(Account, 1)

    @app.post("/statement")
    @client.transactional
    def statement(db: Annotated[Session, Depends(get_db)]):
        db.execute(text(DEBIT))

    @app.post("/attribute")
    @client.transactional
    def attribute(account: Annotated[Account, Depends(get_account)]):
        account.balance -= 10

    with serve(app) as http:
        assert http.post(path).status_code == 500
    assert "without being enlisted" in caplog.text
    assert balances() == [100]


def test_transaction_in_a_dependency_is_rejected(app, client, engine, caplog):
    def blocking():
        with client.transaction():
            yield enlist(engine)

    async def asynchronous():
        async with synod.AsyncClient().transaction():
            yield

    for dependency in (blocking, asynchronous):
        app.post(f"/{dependency.__name__}", dependencies=[Depends(dependency)])(lambda: None)
    with serve(app) as http:
        assert [http.post(path).status_code for path in ("/blocking", "/asynchronous")] == [500, 500]
    assert "the generator `blocking`" in caplog.text
    assert "the generator `asynchronous`" in caplog.text


@pytest.mark.parametrize("joins", [False, True])
def test_response_shows_the_update_and_background_task_runs_outside(app, client, engine, get_db, balances, joins):
    router = APIRouter(route_class=SynodRoute, prefix="/accounts")

    def open_account():
        with engine.begin() as connection:
            connection.execute(text(OPEN_ACCOUNT))

    @router.post("/{id}", response_model=AccountBody)
    @(client.join if joins else client.transactional)
    def debit(id: int, db: Annotated[Session, Depends(get_db)], tasks: BackgroundTasks):
        tasks.add_task(open_account)
        account = db.get(Account, id)
        account.balance -= 10
        return account

    mounted = FastAPI()
    mounted.include_router(router, prefix="/v1")
    app.mount("/api", mounted)
    with serve(app) as http, client.transaction() if joins else contextlib.nullcontext():
        assert http.post("/api/v1/accounts/1").json() == {"balance": 90, "version": 1}
    assert balances() == [90, 5]


def test_async_view_returns_an_updated_object(app, synod_database_url, balances):
    engine = registered_engine(synod_database_url, "postgresql+asyncpg")

    async def get_db():
        yield await async_enlist(engine)

    @app.post("/", response_model=AccountBody)
    @synod.AsyncClient().transactional
    async def debit(db: Annotated[object, Depends(get_db)]):
        account = await db.get(Account, 1)
        account.balance -= 10
        await db.commit()
        return account

    with serve(app) as http:
        assert http.post("/").json() == {"balance": 90, "version": 1}
    assert balances() == [90]


@pytest.mark.parametrize("stage", ["status", "serialization", "dependency", "commit"])
def test_failure_after_the_view_aborts_before_the_response(app, client, get_db, balances, stage):
    def check():
        yield
        if stage == "dependency":
            raise Abort

    @app.post("/", response_model=int, dependencies=[Depends(check)])
    @client.transactional
    def debit(db: Annotated[Session, Depends(get_db)]):
        db.execute(text(DEBIT))
        db.commit()
        if stage == "commit":
            call_unavailable_service()
        return {"status": Response(status_code=409), "serialization": "no number"}.get(stage, 1)

    with serve(app) as http:
        assert http.post("/").status_code == (409 if stage == "status" else 500)
    assert balances() == [100]


def test_callee_that_cannot_prepare_runs_no_background_task(app, client, engine):
    ran = []

    @app.post("/")
    @client.join
    def view(tasks: BackgroundTasks):
        tasks.add_task(ran.append, True)
        enlist(engine).rollback()

    with serve(app) as http, pytest.raises(synod.AbortedError), client.transaction():
        assert http.post("/").status_code == 500
    assert ran == []


def test_more_requests_than_threads_all_finish(app, client, get_db, balances):
    @app.post("/")
    @client.transactional(deadline=60)
    def open_account(db: Annotated[Session, Depends(get_db)]):
        db.execute(text(OPEN_ACCOUNT))

    with serve(app) as http, ThreadPoolExecutor(60) as executor:
        assert set(executor.map(lambda _: http.post("/").status_code, range(60))) == {200}


def test_join_on_a_service_function_does_not_admit_the_request(client):
    app = FastAPI()
    app.add_middleware(SynodMiddleware, allow_unrouted_joins=True)
    service = client.join(lambda: None)
    app.post("/")(lambda: service())
    with serve(app) as http, pytest.raises(synod.AbortedError), client.transaction():
        response = http.post("/")
    assert response.status_code == 400
    assert "does not join" in response.text


@pytest.mark.parametrize("remedy", ["below the route's decorator", "route_class"])
def test_misplaced_mark_fails_at_startup(app, client, remedy):
    router = APIRouter()
    if remedy == "route_class":
        router.post("/")(client.transactional(lambda: None))
    else:
        client.transactional(router.post("/")(lambda: None))
    app.include_router(router)
    received, sent = asyncio.Queue(), asyncio.Queue()
    received.put_nowait({"type": "lifespan.startup"})
    with pytest.raises(synod.UsageError, match=remedy):
        asyncio.run(app({"type": "lifespan"}, received.get, sent.put))
    assert sent.get_nowait()["type"] == "lifespan.startup.failed"


def test_route_class_requires_the_middleware(client, caplog):
    app = FastAPI()
    app.router.route_class = SynodRoute
    app.post("/")(client.transactional(lambda: None))
    with serve(app) as http:
        assert http.post("/").status_code == 500
    assert "add_middleware(SynodMiddleware)" in caplog.text


def test_join_on_a_service_function_fails_at_startup(app, client):
    @client.join
    def reserve():
        pass

    app.post("/")(lambda: reserve())
    with pytest.raises(synod.UsageError, match="reserve` is marked with `join`"):
        start_and_stop(app)


def test_view_of_another_application_may_join(app, client):
    internal = APIRouter(route_class=SynodRoute)
    internal.post("/")(client.join(lambda: None))
    start_and_stop(app)


def test_starlette_view_that_returns_an_error_aborts(app, client, engine, balances):
    @client.transactional
    def debit(request):
        enlist(engine).execute(text(DEBIT))
        return Response(status_code=409)

    app.add_route("/", debit, methods=["POST"])
    with serve(app) as http:
        assert http.post("/").status_code == 409
    assert balances() == [100]


def test_change_to_an_object_that_a_middleware_loaded_fails(app, client, engine, balances):
    @app.middleware("http")
    async def authenticate(request, call_next):
        with Session(engine) as db, db.begin():
            request.state.account = db.get(Account, 1)
            return await call_next(request)

    @app.post("/")
    @client.transactional
    def debit(request: Request):
        request.state.account.balance -= 10

    with serve(app) as http:
        assert http.post("/").status_code == 500
    assert balances() == [100]


@pytest.mark.parametrize("is_async", [False, True])
def test_background_task_of_a_callee_follows_the_outcome(app, client, is_async):
    sent = []

    def order(id: str, tasks: BackgroundTasks):
        tasks.add_task(sent.append, id)

    async def async_order(id: str, tasks: BackgroundTasks):
        order(id, tasks)

    app.post("/{id}")(synod.AsyncClient().join(async_order) if is_async else client.join(order))
    with serve(app) as http:
        with pytest.raises(Abort), client.transaction():
            http.post("/aborted")
            raise Abort
        with client.transaction() as txn:
            txn.discard(http.post("/discarded"))
            http.post("/committed")
            assert sent == []
    assert sent == ["committed"]


def test_background_task_of_an_optional_route_needs_its_commit(app, client):
    sent = []

    @app.post("/{status}")
    @client.join(mode="optional")
    def order(status: int, tasks: BackgroundTasks):
        tasks.add_task(sent.append, status)
        return Response(status_code=status)

    with serve(app) as http:
        assert [http.post(f"/{status}").status_code for status in (409, 201)] == [409, 201]
    assert sent == [201]


def notifier(events, is_async):
    """Return a dependency that records how it ends."""

    def notify(id: str):
        try:
            yield
            events.append(f"sent {id}")
        except Exception as error:
            events.append(f"{id}: {'aborted' if isinstance(error, synod.AbortedError) else repr(error)}")
            raise

    async def async_notify(id: str):
        with contextlib.contextmanager(notify)(id), anyio.fail_after(60):
            yield

    return async_notify if is_async else notify


@pytest.mark.parametrize("is_async_view", [False, True])
@pytest.mark.parametrize("is_async_dependency", [False, True])
def test_dependency_of_a_callee_resumes_after_the_outcome(app, client, caplog, is_async_view, is_async_dependency):
    events = []

    def order(id: str):
        if id == "raised":
            raise HTTPException(409)
        return Response(status_code=409 if id == "refused" else 200)

    async def async_order(id: str):
        return order(id)

    view = synod.AsyncClient().join(async_order) if is_async_view else client.join(order)
    app.post("/{id}", dependencies=[Depends(notifier(events, is_async_dependency))])(view)
    with serve(app) as http:
        with pytest.raises(Abort), client.transaction():
            http.post("/aborted")
            raise Abort
        with client.transaction() as txn:
            for id in ("discarded", "raised", "refused"):
                txn.discard(http.post(f"/{id}"))
            http.post("/committed")
            assert "sent committed" not in events
        wait_until(lambda: len(events) == 5)
    raised = f"raised: {HTTPException(409)!r}"
    assert sorted(events) == ["aborted: aborted", "discarded: aborted", raised, "refused: aborted", "sent committed"]
    assert "a dependency failed" not in caplog.text


def test_dependency_that_uses_the_transaction_exits_inside_it(app, client, engine, balances):
    events = []

    def get_db():
        return enlist(engine)

    def get_repository(db: Annotated[Session, Depends(get_db)]):
        return lambda: db.execute(text(OPEN_ACCOUNT))

    def audit(write: Annotated[object, Depends(get_repository)]):
        yield
        write()

    def debit():
        yield
        enlist(engine).execute(text(DEBIT))

    def open_account_later():
        yield
        with engine.begin() as connection:
            connection.execute(text("INSERT INTO accounts (balance) VALUES (7)"))

    others = [Depends(notifier(events, False)), Depends(open_account_later)]
    dependencies = [Depends(get_db), *others, Depends(audit), Depends(debit, scope="function")]
    app.post("/{id}", dependencies=dependencies)(client.join(lambda: None))
    with serve(app) as http, client.transaction():
        http.post("/17")
        assert events == []
    assert (events, balances()) == (["sent 17"], [90, 5, 7])


@pytest.mark.parametrize("mode", ["optional", "read_only"])
def test_dependency_follows_the_outcome_in_every_mode_and_in_one_process(app, synod_agent, mode):
    events, client = [], synod.AsyncClient()

    @app.post("/{id}", dependencies=[Depends(notifier(events, True))])
    @client.join(mode=mode)
    async def order(id: int):
        return Response(status_code=id)

    async def main():
        transport = synod.httpx.AsyncTransport(httpx.ASGITransport(app))
        async with httpx.AsyncClient(transport=transport, base_url="http://orders") as http:
            await http.post("/409")
            await http.post("/200")
            await client.transactional(http.post)("/201")
            await asyncio.to_thread(wait_until, lambda: len(events) == 3)

    asyncio.run(main())
    assert sorted(events) == ["409: aborted", "sent 200", "sent 201"]
