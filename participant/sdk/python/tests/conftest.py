"""`SERVER_URL` names a PostgreSQL server that can prepare. `tests/sdk` has the tests of atomicity."""

import os
import uuid

import psycopg
import pytest


def create_database() -> str:
    name = f"test_{uuid.uuid4().hex}"
    with psycopg.connect(f"{os.environ['SERVER_URL']}/postgres", autocommit=True) as conn:
        conn.execute(f"CREATE DATABASE {name}")
    return f"{os.environ['SERVER_URL']}/{name}"


@pytest.fixture(scope="session")
def synod_database_url() -> str:
    return create_database()


@pytest.fixture
def empty_database_url() -> str:
    return create_database()
