import json
from pathlib import Path

import pytest

import synod
from synod._settings import parse_addresses

SHARED = json.loads((Path(__file__).parents[2] / "addresses.json").read_text(encoding="utf-8"))


def describe(endpoint):
    if endpoint.path:
        return f"unix {endpoint.path}"
    if endpoint.token:
        return f"tcp {endpoint.host} {endpoint.port} {endpoint.token}"
    return f"tls {endpoint.host} {endpoint.port}"


def test_shared_addresses_are_accepted():
    found = {text: list(map(describe, parse_addresses(text, "SYNOD_AGENT"))) for text in SHARED["accepted"]}
    assert found == SHARED["accepted"]


@pytest.mark.parametrize(("text", "problem"), SHARED["rejected"].items())
def test_shared_mistakes_are_named_without_the_token(text, problem):
    with pytest.raises(synod.UsageError, match=f"SYNOD_AGENT {problem}") as raised:
        parse_addresses(text, "SYNOD_AGENT")
    assert "secret" not in str(raised.value)


def test_first_variable_of_an_env_file_from_windows_is_read(monkeypatch):
    monkeypatch.setenv("SYNOD_AGENT", "")
    monkeypatch.setenv("\ufeffSYNOD_AGENT", "tls://agent:7404\r")
    assert synod.Client()._agent.address == "tls://agent:7404"
