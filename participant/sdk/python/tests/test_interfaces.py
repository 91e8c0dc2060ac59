import ast
import importlib.util
from pathlib import Path

import pytest

import synod
import synod.integration

ROOT = Path(synod.__file__).parent
PUBLIC_NAMES = {"synod": [*synod.__all__, "asgi", "libpq", "wsgi"], "synod.integration": synod.integration.__all__}
INTEGRATIONS = [path for path in ROOT.glob("[a-z]*.py") if path.stem != "integration"] + [*ROOT.glob("*/*.py")]


def private_attributes(path, *, of_self):
    return {
        node.attr
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not node.attr.endswith("__")
        and (ast.unparse(node.value) == "self") == of_self
    }


@pytest.mark.parametrize("path", INTEGRATIONS, ids=lambda path: str(path.relative_to(ROOT)))
def test_integration_uses_only_public_interfaces(path):
    package = ".".join(path.parent.relative_to(ROOT.parent).parts)
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            assert not any(alias.name.startswith("synod") for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            is_own = package != "synod" and module.startswith(package)
            if module.startswith("synod") and not is_own:
                assert {alias.name for alias in node.names} <= set(PUBLIC_NAMES.get(module, ())), module

    # Apart from its own, an integration may touch only these private attributes, of SQLAlchemy and Django.
    known = {"_delete_impl", "_max_overflow", "_modified_event", "_prepare_impl", "_restore_snapshot", "_state"}
    own = private_attributes(path, of_self=True) | {"_synod_branch", "_wait"}
    assert private_attributes(path, of_self=False) - own <= known


def test_unsupported_version_is_named():
    with pytest.raises(synod.UsageError, match=r"SQLAlchemy 1\.4\.54 is not supported"):
        synod.integration.require_version("SQLAlchemy", "1.4.54", minimum=(2, 0), below=(2, 2))
