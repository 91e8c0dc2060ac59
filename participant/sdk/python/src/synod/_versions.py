"""Checks the versions of the libraries that have an integration, and the private interfaces that it uses."""

import inspect
import re
from collections.abc import Iterable

from ._errors import UsageError

CHECK_COMMAND = "SYNOD_TEST_NEWEST_LIBRARIES=1 ./tests/run --integration sdk-python:follows_the_rules"

_allowed: set[str] = set()


def allow_untested_versions(*libraries: str) -> None:
    """Let `register` accept newer versions of these libraries, such as "Django", than this package was tested with.

    The guards rely on private interfaces. `register` still checks that these exist, but not that they behave as before.
    """
    _allowed.update(library.lower() for library in libraries)


def require_version(
    library: str, version: str, *, minimum: tuple[int, ...], below: tuple[int, ...] | None = None
) -> None:
    """Raise a `UsageError` that names a library's version, unless it is in the supported range."""
    numbers = _parse(version)
    if numbers >= minimum and (below is None or numbers < below):
        return
    requirement = f"{library}>={_format(minimum)}"
    if below is not None:
        requirement += f",<{_format(below)}"
    raise UsageError(f"{library} {version} is not supported; install {requirement}")


def require_tested_version(library: str, version: str, *, below: tuple[int, ...]) -> None:
    """Raise a `UsageError` for a newer version, unless the application has allowed it. Call this in `register`."""
    if _parse(version) >= below and library.lower() not in _allowed:
        raise UsageError(
            f"{library} {version} is newer than Synod was tested with, and its guards rely on private interfaces; "
            f'install {library}<{_format(below)}, or call `synod.allow_untested_versions("{library}")` before '
            f"`register`, once `{CHECK_COMMAND}` has passed in Synod's repository"
        )


def require_interfaces(library: str, version: str, interfaces: Iterable[tuple[object, str]]) -> None:
    """Raise a `UsageError` unless each object has the attributes that are listed beside it, separated by spaces."""
    for owner, names in interfaces:
        for name in names.split():
            try:
                # Reading a property could open a pool.
                inspect.getattr_static(owner, name)
            except AttributeError:
                owner_name = getattr(owner, "__name__", type(owner).__name__)
                raise UsageError(
                    f"{library} {version} has no `{owner_name}.{name}`, which Synod's guards need; upgrade synod-sdk, "
                    f"or install an earlier {library}. `{CHECK_COMMAND}` in Synod's repository tests the newest one"
                ) from None


def _parse(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in re.findall(r"\d+", version))


def _format(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
