"""The guide's claims about crashes, which its transcripts cannot show."""

import os
import signal
import subprocess
import sys

import pytest
from sqlalchemy import NullPool, create_engine, make_url
from support import PAGES, WITHHOLD, AgentProxy, running

# Follows the shop's first block. It sends one request, and prints each effect outside the table `orders`.
PLACE_ORDER = """
import asyncio, sys

def announce(db, id, item):
    print("announced", flush=True)

def pay(id):
    print("paid", flush=True)

def reserve(request):
    print("reserved", flush=True)
    return httpx.Response(200)

inventory = httpx.Client(base_url=inventory_url, transport=httpx.MockTransport(reserve))
app = FastAPI()
app.add_middleware(SynodMiddleware)
app.include_router(routes)
http = httpx.AsyncClient(base_url="http://shop", transport=httpx.ASGITransport(app))
print(asyncio.run(http.post(sys.argv[1])).text)
"""


def block_with(function):
    blocks = (PAGES / "service.md").read_text().split("```")
    return next(block for block in blocks if f"def {function}(" in block).removeprefix("python")


@pytest.mark.parametrize(
    ("driver", "fixtures"),
    [("postgresql+psycopg", ["synod_agent", "synod_database_url"]), ("mysql+pymysql", ["mysql_agent", "mysql_url"])],
)
def test_order_that_is_repeated_after_a_kill_returns_its_first_result(request, driver, fixtures):
    agent, url = map(request.getfixturevalue, fixtures)
    engine = create_engine(make_url(url).set(drivername=driver), poolclass=NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE IF EXISTS orders")
        connection.exec_driver_sql("CREATE TABLE orders (id VARCHAR(20) PRIMARY KEY, item TEXT)")
    shop = [sys.executable, "-c", block_with("place").replace("postgresql+psycopg", driver) + PLACE_ORDER]

    def kill(reply):
        del proxy.on_reply["end"]
        first.kill()
        return WITHHOLD

    with AgentProxy(agent) as proxy:
        proxy.on_reply["end"] = kill
        env = os.environ | {"DATABASE_URL": url, "SYNOD_AGENT": proxy.address}
        with running([*shop, "/orders/A1/bolt"], env=env) as first:
            assert (first.stdout.read(), first.wait()) == ("announced\npaid\nreserved\n", -signal.SIGKILL)
        assert subprocess.check_output([*shop, "/orders/A1/nut"], env=env, text=True) == "placed bolt\n"
    with engine.begin() as connection:
        assert connection.exec_driver_sql("SELECT * FROM orders").all() == [("A1", "bolt")]
