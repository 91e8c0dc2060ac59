"""The libraries that INTEGRATION selects. It is `[async-][LIBRARY-]DRIVER`, or `django` for Django with psycopg."""

import os
import sys
from importlib.metadata import version

_name = os.environ["INTEGRATION"]
IS_ASYNC = _name.startswith("async-")
LIBRARY, _, DRIVER = ("django-psycopg" if _name == "django" else _name).removeprefix("async-").rpartition("-")
LIBRARY = LIBRARY or DRIVER
HTTP_CLIENT = "httpx" if IS_ASYNC or LIBRARY == "psycopg" else "requests"
USES_REST_FRAMEWORK = DRIVER == "mysqlclient"

_DATABASE_PACKAGES = {
    "django": ["Django"],
    "flask-sqlalchemy": ["Flask-SQLAlchemy", "SQLAlchemy"],
    "psycopg": ["psycopg-pool"],
    "sqlalchemy": ["SQLAlchemy"],
    "sqlmodel": ["SQLModel", "SQLAlchemy"],
}


def versions():
    database = [*_DATABASE_PACKAGES[LIBRARY], "PyMySQL" if DRIVER == "pymysql" else DRIVER]
    other = [HTTP_CLIENT]
    if IS_ASYNC:
        other += ["FastAPI", "Starlette"]
    elif LIBRARY != "django":
        other.append("Flask")
    elif USES_REST_FRAMEWORK:
        other.append("djangorestframework")
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    return {
        "database": {package: version(package) for package in database},
        "other": {"Python": python} | {package: version(package) for package in other},
    }
