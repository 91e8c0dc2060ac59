"""The adapter for asyncio, under uvicorn: FastAPI with psycopg, SQLAlchemy or SQLModel."""

import asyncio
import contextlib
import contextvars
import urllib.request

import httpx
from common import (
    JOINING_ROUTES,
    LISTEN,
    PEER,
    POOL_SIZE,
    URLS,
    Undo,
    copies,
    failure,
    insert,
    options,
    probe,
    reset,
    sqlalchemy_url,
)
from fastapi import FastAPI, Request, Response
from stack import LIBRARY

import synod
import synod.httpx
from synod.fastapi import SynodMiddleware, SynodRoute

client = synod.AsyncClient()
# What one request leaves for a later one.
kept = {}
http = httpx.AsyncClient(transport=synod.httpx.AsyncTransport(), timeout=30, follow_redirects=True)

if LIBRARY == "psycopg":
    from psycopg_pool import AsyncConnectionPool

    import synod.psycopg

    pools = {name: AsyncConnectionPool(url, min_size=POOL_SIZE, open=False) for name, url in URLS.items()}
    for name, pool in pools.items():
        synod.psycopg.register(pool, database=name)

    async def enlist(name):
        await pools[name].open()
        return await synod.psycopg.async_enlist(pools[name])

    @contextlib.asynccontextmanager
    async def borrow(name):
        await pools[name].open()
        async with pools[name].connection() as conn:
            yield conn

    def begin_local(handle):
        return handle.transaction()

    @contextlib.asynccontextmanager
    async def own_transaction():
        async with borrow("a") as conn, conn.transaction():
            yield conn

    async def execute_unregistered(sql):
        async with AsyncConnectionPool(URLS["a"], min_size=1, open=False) as pool, pool.connection() as conn:
            await execute(conn, sql)

    publish, publish_many, text = synod.psycopg.async_publish, synod.psycopg.async_publish_many, str
else:
    from sqlalchemy import NullPool, event, text
    from sqlalchemy.ext.asyncio import create_async_engine
    from sqlalchemy.util import await_only

    import synod.sqlalchemy

    if LIBRARY == "sqlmodel":
        from sqlmodel import Field, SQLModel
        from sqlmodel.ext.asyncio.session import AsyncSession

        class Entry(SQLModel, table=True):
            __tablename__ = "ledger"
            id: str = Field(primary_key=True)

    else:
        from common import Entry
        from sqlalchemy.ext.asyncio import AsyncSession

    engines = {name: create_async_engine(sqlalchemy_url(name), pool_size=POOL_SIZE, max_overflow=0) for name in URLS}
    for name, engine in engines.items():
        synod.sqlalchemy.register(engine, database=name)

    async def enlist(name):
        return await synod.sqlalchemy.async_enlist(engines[name], class_=AsyncSession)

    def borrow(name):
        return engines[name].begin()

    def begin_local(handle):
        return handle.begin()

    def own_transaction():
        return borrow("a")

    async def execute_unregistered(sql):
        async with create_async_engine(sqlalchemy_url("a"), poolclass=NullPool).begin() as conn:
            await execute(conn, sql)

    publish, publish_many = synod.sqlalchemy.async_publish, synod.sqlalchemy.async_publish_many


async def execute(handle, sql):
    await handle.execute(text(sql))


def note_now(event, body=""):
    urllib.request.urlopen(f"{PEER}/note/{event}", body.encode()).close()


async def note(event, body=""):
    await asyncio.to_thread(note_now, event, body)


@client.step("payment", database="a", timeout=22)
async def payment(step, input):
    if input.startswith("write:"):
        await execute_on_pool(insert(input))
    elif input.startswith("barrier:"):
        ops = [{"sql": insert(input), "database": "a"}]
        await client.barrier(step.id, "try", input, lambda: work(ops), database="a")
    await note("try", input)


payment.on_confirm(lambda step, input, output: note("confirm", input))
payment.on_cancel(lambda step, input: note("cancel", input))


@client.consumer("hanging", database="a", timeout=1, concurrency=1)
@client.consumer("transactions", database="a", timeout=21, transactional=True)
@client.consumer("events", database="a", timeout=21)
async def consume(message):
    await work(message.json(), attempt=message.attempt)


@client.batch_consumer("batches", database="a", timeout=21)
async def consume_batch(messages):
    await enlist("a")
    for message in messages:
        await work(message.json(), attempt=message.attempt)


async def work(ops, attempt=0):
    for op in ops:
        try:
            await perform(op, attempt)
        except Exception:
            if not op.get("ignore"):
                raise
    return next((op["status"] for op in ops if "status" in op), 200)


async def perform(op, attempt):
    match op:
        case {"sql": sql, "on": "pool"}:
            await execute_on_pool(sql, op["database"])
        case {"sql": sql, "on": "outside"}:
            with synod.outside():
                await execute_on_pool(sql, op["database"])
        case {"sql": sql, "on": "unregistered"}:
            await execute_unregistered(sql)
        case {"sql": sql, "on": "detached"}:
            await execute_from_executor(sql)
        case {"publish": _, "on": "pool"}:
            async with borrow(op["database"]) as conn:
                await publish_on(conn, op)
        case {"independent": key}:
            await synod.AsyncTransaction.current().independent_by(key)
        case {"rollback_only": _}:
            synod.AsyncTransaction.current().set_rollback_only()
        case {"hook": name} if LIBRARY == "psycopg":
            synod.AsyncTransaction.current().after_commit(lambda: run_hook(name))
        case {"database": name}:
            await perform_enlisted(await enlist(name), op)
        case {"keep": name}:
            kept.update(handle=await enlist(name), context=contextvars.copy_context())
        case {"local": sql, "end": end}:
            await run_local_transaction(await enlist("a"), sql, end)
        case {"savepoint": ops, "end": end}:
            with contextlib.suppress(Undo):
                async with begin_local(await enlist("a")):
                    await work(ops, attempt)
                    if end == "rollback":
                        raise Undo
        case {"spawn": ops}:
            await spawn(ops)
        case {"foreign": ops}:
            await asyncio.create_task(client.transactional(work)(ops))
        case {"call": url, "ops": ops}:
            await call(url, ops, op.get("discard"))
        case {"step": input}:
            await payment(input)
        case {"lock": name}:
            await synod.AsyncTransaction.current().lock(name)
        case {"note": name}:
            await note(name)
        case {"hang": name}:
            await note(name, LISTEN)
            await hang()
        case {"probe": _}:
            await asyncio.to_thread(probe)
        case {"nest": ops}:
            await client.transactional(work)(ops)
        case {"sleep": ms}:
            await asyncio.sleep(ms / 1000)
        case {"fail": when} if when == "permanent" or attempt == 1:
            raise RuntimeError("the work failed")


async def hang() -> None:
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


async def publish_on(handle, op):
    if "count" in op:
        await publish_many(handle, copies(op))
    else:
        await publish(handle, op.get("topic", "events"), op["publish"], key=op["key"])


async def perform_enlisted(handle, op):
    match op:
        case {"sql": sql}:
            await handle.execute(text(sql))
        case {"orm": id} if LIBRARY == "psycopg":
            await handle.execute("INSERT INTO ledger VALUES (%s)", [id])
        case {"orm": id}:
            handle.add(Entry(id=id))
        case {"native": action}:
            await getattr(handle, action)()
        case {"publish": _}:
            await publish_on(handle, op)
        case {"hook": name}:
            event.listen(handle.sync_session, "after_commit", lambda _: await_only(run_hook(name)))


async def execute_on_pool(sql, name="a"):
    async with borrow(name) as conn:
        await execute(conn, sql)


async def execute_from_executor(sql):
    """An async pool works only in its event loop, to which the executor's task therefore passes the statement."""
    loop = asyncio.get_running_loop()
    await loop.run_in_executor(None, lambda: asyncio.run_coroutine_threadsafe(execute_on_pool(sql), loop).result())


async def run_local_transaction(handle, sql, end):
    if end == "open":
        await begin_local(handle).__aenter__()
        await execute(handle, sql)
        return
    with contextlib.suppress(Undo):
        async with begin_local(handle):
            await execute(handle, sql)
            if end == "rollback":
                raise Undo


async def call(url, ops, discards):
    try:
        result = await http.post(f"{url}/join", json={"ops": ops})
    except Exception as error:
        if not discards:
            raise
        result = error
    if discards:
        await synod.AsyncTransaction.current().discard(result)
    elif result.status_code != 200:
        raise RuntimeError(result.text)


async def spawn(ops):
    first_is_done = asyncio.Event()

    @client.transactional
    async def nested():
        try:
            await work(ops[:1])
        finally:
            first_is_done.set()
        await work(ops[1:])

    kept["spawned"] = asyncio.create_task(synod.share(nested()))
    await first_is_done.wait()


async def initiate(body):
    attempts = []
    task = kept["initiator"] = asyncio.create_task(run_transaction(body, attempts))
    try:
        return await asyncio.wait_for(task, body["cancel_after_ms"] / 1000 if "cancel_after_ms" in body else None)
    except (Exception, asyncio.CancelledError) as error:
        return failure(error, attempts)


async def run_transaction(body, attempts):
    @client.transactional(**options(body))
    async def attempt():
        attempts.append(synod.AsyncTransaction.current())
        await work(body["ops"])

    await attempt()
    txn = attempts[-1]
    return {"visible": txn.visible, "gtid": txn.gtid}


async def initiate_enclosed(body):
    with contextlib.suppress(Undo):
        async with own_transaction() as handle:
            await execute(handle, body["sql"])
            response = await run_transaction(body, [])
            raise Undo
    return response


async def run_hook(name):
    if name.startswith("write:"):
        await execute_on_pool(insert(name))
    await note(name)


async def barrier(body):
    async def handler():
        await work(body["ops"])
        return body["output"]

    return {"output": await client.barrier(body["id"], body["phase"], body["input"], handler, database="a", timeout=23)}


async def dispatch(route, body):
    """Return the fields of the response, if it has any beyond the outcome `committed`."""
    match route:
        case "initiate":
            return await initiate(body)
        case "enclosed":
            return await initiate_enclosed(body)
        case "barrier":
            return await barrier(body)
        case "resolve":
            return {"outcome": "committed" if await client.resolve(body["gtid"]) else "aborted"}
        case "interrupt":
            kept["initiator"].cancel()
        case "late" if "on" in body:
            await asyncio.create_task(execute_on_pool(body["sql"]), context=kept["context"])
        case "late":
            await execute(kept["handle"], body["sql"])
        case "local":
            await execute_on_pool(body["sql"])
        case "unmarked/join":
            await execute_on_pool(body["ops"][0]["sql"])
        case "reset":
            reset(client)
    return {}


@contextlib.asynccontextmanager
async def lifespan(app):
    async with client.workers():
        yield


app = FastAPI(lifespan=lifespan)
app.router.route_class = SynodRoute
app.add_middleware(SynodMiddleware)


async def join(body: dict, request: Request) -> Response:
    assert "synod-context-bin" not in request.headers
    status = await work(body["ops"])
    if status == 0:
        raise RuntimeError("a FastAPI view cannot return without a response")
    return Response(status_code=status)


for path, join_options in JOINING_ROUTES.items():
    app.post(path)(client.join(**join_options)(join))


@app.post("/{route:path}")
async def respond(route: str, body: dict) -> dict:
    try:
        return {"outcome": "committed"} | await dispatch(route, body)
    except (Exception, asyncio.CancelledError) as error:
        return failure(error)
