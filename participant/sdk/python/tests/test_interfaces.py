import ast
import importlib.util
import inspect
import sys
from pathlib import Path
from unittest import mock

import pytest
from django.db.utils import ConnectionHandler
from psycopg_pool import ConnectionPool
from sqlalchemy import create_engine

import synod
import synod.integration
import synod.psycopg
import synod.sqlalchemy

ROOT = Path(synod.__file__).parent
PUBLIC_NAMES = {
    "synod": [*synod.__all__, "asgi", "libpq", "mysql", "sqlalchemy", "wsgi"],
    "synod.integration": synod.integration.__all__,
}
INTEGRATIONS = [path for path in ROOT.glob("[a-z]*.py") if path.stem not in ("integration", "testing")]
INTEGRATIONS += ROOT.glob("*/*.py")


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

    # `register` checks that these exist. Only an instance of a model has `_state`, so it checks that object's class.
    checked = {"_state", *(word for each in INTEGRATIONS for word in checked_interfaces(each))}
    own = private_attributes(path, of_self=True) | {"_getframe", "_synod_branch"}
    own |= {node.name for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.FunctionDef)}
    assert private_attributes(path, of_self=False) - own <= checked


def checked_interfaces(path):
    for function in ast.walk(ast.parse(path.read_text())):
        if isinstance(function, ast.FunctionDef) and function.name.endswith("check_version"):
            for pair in ast.walk(function):
                if isinstance(pair, ast.Tuple) and isinstance(pair.elts[-1], ast.Constant):
                    yield from str(pair.elts[-1].value).split()


def register_django():
    from synod.django._interception import check_version

    # Registering would configure Django for the whole process.
    check_version(ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3"}})["default"])


def register_sqlalchemy():
    synod.sqlalchemy.register(create_engine("postgresql+asyncpg://"))


def register_sqlalchemy_with_psycopg():
    synod.sqlalchemy.register(create_engine("postgresql+psycopg://"))


def register_psycopg():
    synod.psycopg.register(ConnectionPool(open=False))


@pytest.mark.parametrize(
    ("register", "library", "version", "interface"),
    [
        (register_django, "Django", "6.2a1", "django.db.models.deletion.Collector.delete"),
        (register_psycopg, "psycopg", "3.4.0", "psycopg.generators.execute"),
        (register_sqlalchemy, "SQLAlchemy", "2.2.0", "sqlalchemy.orm.SessionTransaction._prepare_impl"),
        (register_sqlalchemy_with_psycopg, "psycopg", "3.4.0", "psycopg.AsyncConnection.wait"),
    ],
)
def test_newer_version_needs_permission_and_the_private_interfaces(monkeypatch, register, library, version, interface):
    monkeypatch.setattr("synod._versions._allowed", set())
    monkeypatch.setattr(f"{library.lower()}.__version__", version)
    synod.allow_untested_versions("another library")
    with pytest.raises(synod.UsageError, match=f"{library} {version} is newer.*allow_untested_versions.*tests/run"):
        register()

    synod.allow_untested_versions(library)
    register()
    monkeypatch.delattr(interface)
    with pytest.raises(synod.UsageError, match=f"has no `.*{interface.rpartition('.')[2]}`.*tests/run"):
        register()


@pytest.mark.parametrize(
    ("register", "method", "use"),
    [
        (synod.psycopg.register, "psycopg_pool.ConnectionPool.getconn", lambda pool: pool.getconn()),
        (synod.sqlalchemy.register, "sqlalchemy.Pool.connect", lambda engine: engine.connect()),
    ],
)
def test_registration_does_not_hide_a_later_patch(register, method, use):
    is_psycopg = register is synod.psycopg.register
    pool = ConnectionPool(open=False) if is_psycopg else create_engine("postgresql+psycopg://")
    register(pool)
    with mock.patch(method, side_effect=PermissionError), pytest.raises(PermissionError):
        use(pool)


@pytest.mark.parametrize(
    ("module", "library", "versions"),
    [
        ("django", "Django", ["4.2.20"]),
        ("fastapi", "FastAPI", ["0.115.0", "1.0.0"]),
        ("httpx", "httpx", ["0.27.2"]),
        ("libpq", "psycopg", ["3.1.20"]),
        ("requests", "requests", ["2.31.0"]),
        ("sqlalchemy", "SQLAlchemy", ["1.4.54"]),
    ],
)
def test_unsupported_version_is_named(monkeypatch, module, library, versions):
    monkeypatch.delitem(sys.modules, f"synod.{module}", raising=False)
    for version in versions:
        monkeypatch.setattr(f"{library.lower()}.__version__", version)
        with pytest.raises(synod.UsageError, match=f"{library} {version} is not supported"):
            importlib.import_module(f"synod.{module}")


@pytest.mark.parametrize("module", [synod, synod.integration, synod.psycopg, synod.sqlalchemy])
def test_public_signatures_can_be_inspected(module):
    exports = [getattr(module, name) for name in module.__all__]
    methods = [member for export in exports if inspect.isclass(export) for member in vars(export).values()]
    for function in filter(inspect.isfunction, exports + methods):
        if not function.__name__.startswith("_"):
            assert len(inspect.signature(function).parameters) >= inspect.unwrap(function).__code__.co_argcount
