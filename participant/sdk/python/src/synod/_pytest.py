from collections.abc import Iterator

import pytest

from .testing import TestMode, dev_agent


@pytest.fixture
def synod_test_mode() -> Iterator[TestMode]:
    """Run the test without an agent; see `synod.testing.TestMode`."""
    with TestMode() as mode:
        yield mode


@pytest.fixture(scope="session")
def synod_database_url() -> str | None:
    """Override this to test with your own database. By default, `synod_agent` runs a temporary PostgreSQL server."""
    return None


@pytest.fixture(scope="session")
def synod_agent(synod_database_url: str | None) -> Iterator[str]:
    """Run `synod dev` for `synod_database_url`, and set SYNOD_AGENT. For a temporary server, also set DATABASE_URL."""
    databases = [] if synod_database_url is None else [synod_database_url]
    with dev_agent(*databases) as address:
        yield address
