from collections.abc import Iterator

import pytest

from .testing import dev_agent


@pytest.fixture(scope="session")
def synod_agent(synod_database_url: str) -> Iterator[str]:
    """Run `synod dev` for the database of your fixture `synod_database_url`, and set SYNOD_AGENT."""
    with dev_agent(synod_database_url) as address:
        yield address
