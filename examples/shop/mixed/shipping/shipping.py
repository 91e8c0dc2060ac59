"""Creates a shipment for each `orders.placed` event, on PostgreSQL.

Events arrive at the agent at least once, and each is applied exactly once. It needs no coordinator.

Environment: LISTEN, DATABASE_URL, SYNOD_AGENT.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import uvicorn
from fastapi import FastAPI
from opentelemetry import propagate, trace
from psycopg_pool import AsyncConnectionPool

import synod
from synod.fastapi import SynodMiddleware
from synod.psycopg import async_enlist, register

SCHEMA = """
    SELECT pg_advisory_xact_lock(1); -- Another instance may be starting too.
    CREATE TABLE IF NOT EXISTS shipments (
        number BIGSERIAL PRIMARY KEY, order_id TEXT NOT NULL, sku TEXT NOT NULL, quantity INT NOT NULL);
    CREATE INDEX IF NOT EXISTS shipments_order_id ON shipments (order_id)"""

pool = AsyncConnectionPool(os.environ["DATABASE_URL"], open=False, check=AsyncConnectionPool.check_connection)
register(pool)
client = synod.AsyncClient()


@client.consumer("orders.placed")
async def ship(event: synod.Message) -> None:
    """The insert commits together with the record of the event."""
    parent = propagate.extract(event.headers)
    with trace.get_tracer("shop").start_as_current_span(f"process {event.topic}", parent, trace.SpanKind.CONSUMER):
        db = await async_enlist(pool)
        await db.execute(
            "INSERT INTO shipments (order_id, sku, quantity) VALUES (%(id)s, %(sku)s, %(quantity)s)", event.json()
        )


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with pool:
        async with pool.connection() as db:
            await db.execute(SCHEMA)
        async with client.workers():
            yield


app = FastAPI(lifespan=lifespan)
app.add_middleware(SynodMiddleware)


@app.get("/shipments/{order_id}")
async def show(order_id: str) -> list[dict[str, str | int]]:
    async with pool.connection() as db:
        rows = await db.execute("SELECT sku, quantity FROM shipments WHERE order_id = %s", [order_id])
        return [{"sku": sku, "quantity": quantity} async for sku, quantity in rows]


def export_traces() -> None:
    from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)


if __name__ == "__main__":
    if "OTEL_EXPORTER_OTLP_ENDPOINT" in os.environ:
        export_traces()
    host, port = os.environ["LISTEN"].rsplit(":", 1)
    uvicorn.run(app, host=host, port=int(port))
