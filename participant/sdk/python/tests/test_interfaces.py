import ast
import importlib.util
import inspect
import pkgutil
import re
import sys
from pathlib import Path

import pytest

import synod
import synod.integration

ROOT = Path(synod.__file__).parent
PUBLIC_NAMES = {
    "synod": [*synod.__all__, "asgi", "libpq", "mysql", "sqlalchemy", "wsgi"],
    "synod.integration": synod.integration.__all__,
}
INTEGRATIONS = [path for path in ROOT.glob("[a-z]*.py") if path.stem != "integration"] + [*ROOT.glob("*/*.py")]

# The private or undocumented names that the integrations rely on, by the module or class whose source has them. Review
# each before you raise the upper bound of its library.
PRIVATE_INTERFACES = {
    "django.core.handlers.base:BaseHandler": "make_view_atomic _non_atomic_requests",
    "django.db.backends.base.base:BaseDatabaseWrapper": (
        "atomic_blocks autocommit close_if_health_check_failed close_if_unusable_or_obsolete closed_in_transaction "
        "commit_on_exit connect create_cursor ensure_connection execute_wrappers in_atomic_block needs_rollback "
        "on_commit rollback_exc run_on_commit savepoint_ids set_rollback temporary_connection "
        "validate_no_broken_transaction wrap_database_errors"
    ),
    "django.db.backends.postgresql.base:CursorDebugWrapper": "copy",
    "django.db.backends.postgresql.base:DatabaseWrapper": "getconn pool",
    "django.db.backends.utils:CursorWrapper": "__getattr__ execute",
    "django.db.models:Model": "_state",
    "django.db.models.deletion:Collector": "data delete using",
    "django.db.transaction:Atomic": "durable get_connection savepoint using",
    "django.db.transaction:on_commit": "get_connection",
    "fastapi.routing": "fastapi_function_astack fastapi_inner_astack",
    "psycopg.connection": "wait",
    "psycopg.errors": "error_from_result",
    "psycopg.generators": "execute",
    "sqlalchemy:QueuePool": "_max_overflow _pool",
    "sqlalchemy.dialects.postgresql.asyncpg:AsyncAdapt_asyncpg_connection": "autocommit isolation_level",
    "sqlalchemy.event.attr": "for_modify",
    "sqlalchemy.orm:InstanceState": "_modified_event",
    "sqlalchemy.orm:Session": "_delete_impl dispatch",
    "sqlalchemy.orm:SessionTransaction": "_prepare_impl _restore_snapshot",
    "sqlalchemy.orm:scoped_session": "registry",
    "sqlalchemy.util": "greenlet_spawn",
    "sqlalchemy.util:ScopedRegistry": "createfunc scopefunc",
}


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

    known = {name for names in PRIVATE_INTERFACES.values() for name in names.split()}
    own = private_attributes(path, of_self=True) | {"_getframe", "_synod_branch", "_wait"}
    assert private_attributes(path, of_self=False) - own <= known


@pytest.mark.parametrize("owner", PRIVATE_INTERFACES)
def test_private_interface_exists(owner):
    words = re.findall(r"\w+", inspect.getsource(pkgutil.resolve_name(owner)))
    assert set(PRIVATE_INTERFACES[owner].split()) <= set(words)


@pytest.mark.parametrize(
    ("module", "library", "versions"),
    [
        ("django", "Django", ["4.2.20", "6.2a1"]),
        ("fastapi", "FastAPI", ["0.115.0", "1.0.0"]),
        ("httpx", "httpx", ["0.27.2"]),
        ("libpq", "psycopg", ["3.1.20", "3.4.0"]),
        ("requests", "requests", ["2.31.0"]),
        ("sqlalchemy", "SQLAlchemy", ["1.4.54", "2.2.0"]),
    ],
)
def test_unsupported_version_is_named(monkeypatch, module, library, versions):
    monkeypatch.delitem(sys.modules, f"synod.{module}", raising=False)
    for version in versions:
        monkeypatch.setattr(f"{library.lower()}.__version__", version)
        with pytest.raises(synod.UsageError, match=f"{library} {version} is not supported"):
            importlib.import_module(f"synod.{module}")
