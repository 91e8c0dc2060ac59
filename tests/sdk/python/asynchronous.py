"""The adapter for asyncio, under uvicorn: FastAPI with psycopg or SQLAlchemy."""

import asyncio
import contextlib
import urllib.request

import httpx
import synod
import synod.httpx
from common import INTEGRATION, PEER, URLS, Entry, failure, options, reset, sqlalchemy_url
from fastapi import FastAPI, Request, Response
from synod.asgi import SynodMiddleware

client, kept = synod.AsyncClient(), []
http = httpx.AsyncClient(transport=synod.httpx.AsyncTransport(), timeout=30, follow_redirects=True)

if INTEGRATION == "psycopg":
    import synod.psycopg
    from psycopg_pool import AsyncConnectionPool

    pools = {name: AsyncConnectionPool(url, min_size=2, open=False) for name, url in URLS.items()}

    async def enlist(name):
        await pools[name].open()
        return await synod.psycopg.async_connection(pools[name], database=name)

    def begin():
        return pools["a"].connection()

    publish, text = synod.psycopg.async_publish, str
else:
    import synod.sqlalchemy
    from sqlalchemy import event, text
    from sqlalchemy.ext.asyncio import create_async_engine

    engines = {name: create_async_engine(sqlalchemy_url(name), pool_size=2, max_overflow=0) for name in URLS}

    async def enlist(name):
        return await synod.sqlalchemy.async_session(engines[name], database=name)

    publish, begin = synod.sqlalchemy.async_publish, engines["a"].begin


def note_now(event, body=""):
    urllib.request.urlopen(f"{PEER}/note/{event}", body.encode()).close()


async def note(event, body=""):
    await asyncio.to_thread(note_now, event, body)


@client.step("payment", database="a")
async def payment(step, input):
    await note("try", input)


payment.on_confirm(lambda step, input, output: note("confirm", input))
payment.on_cancel(lambda step, input: note("cancel", input))


@client.consumer("events", database="a")
async def consume(message):
    await work(message.json(), attempt=message.attempt)


async def work(ops, attempt=0, hooks=None):
    for op in ops:
        try:
            await perform(op, attempt, hooks)
        except Exception:
            if not op.get("ignore"):
                raise
    return next((op["status"] for op in ops if "status" in op), 200)


async def perform(op, attempt, hooks):
    handle = await enlist(op.get("database") or op["keep"]) if "database" in op or "keep" in op else None
    match op:
        case {"sql": sql}:
            await handle.execute(text(sql))
        case {"orm": id} if INTEGRATION == "psycopg":
            await handle.execute("INSERT INTO ledger VALUES (%s)", [id])
        case {"orm": id}:
            handle.add(Entry(id=id))
        case {"native": action}:
            await getattr(handle, action)()
        case {"keep": _}:
            kept[:] = [handle]
        case {"publish": ops, "key": key}:
            await publish(handle, "events", ops, key=key)
        case {"hook": name} if INTEGRATION == "psycopg":
            hooks.append(name)
        case {"hook": name}:
            event.listen(handle.sync_session, "after_commit", lambda _: note_now(name))
        case {"call": url, "ops": ops}:
            response = await http.post(f"{url}/join", json={"ops": ops})
            if op.get("discard"):
                await synod.AsyncTransaction.current().discard(response)
            elif response.status_code != 200:
                raise RuntimeError(response.text)
        case {"step": input}:
            await payment(input)
        case {"lock": name}:
            await synod.AsyncTransaction.current().lock(name)
        case {"note": name}:
            await note(name)
        case {"sleep": ms}:
            await asyncio.sleep(ms / 1000)
        case {"fail": when} if when == "permanent" or attempt == 1:
            raise RuntimeError("the work failed")


@contextlib.asynccontextmanager
async def lifespan(app):
    async with client.workers():
        yield


app = FastAPI(lifespan=lifespan)
app.add_middleware(SynodMiddleware)


@app.post("/join")
@client.join
async def join(body: dict, request: Request) -> Response:
    assert "synod-context-bin" not in request.headers
    return Response(status_code=await work(body["ops"]))


@app.post("/{route}")
async def respond(route: str, body: dict) -> dict:
    async def handler():
        await work(body["ops"])
        return body["output"]

    output, hooks = None, []
    try:
        if route == "initiate":
            async with asyncio.timeout(body.get("cancel_after_ms", 1e9) / 1000):
                await client.transactional(**options(body))(work)(body["ops"], hooks=hooks)
        elif route == "barrier":
            output = await client.barrier(body["id"], body["phase"], body["input"], handler, database="a")
        elif route == "late":
            await kept[0].execute(text(body["sql"]))
        elif route == "local":
            async with begin() as conn:
                await conn.execute(text(body["sql"]))
        else:
            reset(client)
    except Exception as error:
        return failure(error)
    for name in hooks:
        await note(name)
    return {"outcome": "committed", "output": output}
