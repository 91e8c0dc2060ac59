"""The SDK's load in `./tests/compare --failover`; see `tests/benchmarks/src/failover.rs`."""

import itertools
import os
import sys
import time

from psycopg_pool import ConnectionPool

import synod
from synod.psycopg import enlist, register

client = synod.Client()
pool = ConnectionPool(os.environ["SYNOD_DATABASES__SALES__URL"], kwargs={"autocommit": True}, open=True)
register(pool, database="sales")


def commit() -> float:
    """Commit one transaction, and return the time."""
    with client.transaction():
        enlist(pool).execute("INSERT INTO sales DEFAULT VALUES")
    return time.monotonic()


with pool:
    with pool.connection() as conn:
        conn.execute("CREATE TABLE sales (id serial)")
    times = [commit()]
    print("running", flush=True)
    while times[-1] < times[0] + float(sys.argv[1]):
        times.append(commit())
print("stall", 1000 * max(later - earlier for earlier, later in itertools.pairwise(times)))
