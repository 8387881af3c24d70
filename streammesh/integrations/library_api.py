"""Checks that an installed library still has the private or provisional names that streammesh uses."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from importlib.metadata import version
from pkgutil import resolve_name

from streammesh.errors import ConfigError


def require_api(package: str, tested: str, names: Mapping[str, str], missing: Iterable[str] = ()) -> None:
    """Raise ConfigError if any of ``names`` is absent, or if the caller has found some ``missing``.

    ``names`` maps 'module' or 'module:Class' to its attributes, separated by spaces. The ``tested`` version has them.
    """
    absent = list(missing)
    for path, attributes in names.items():
        try:
            owner = resolve_name(path)
        except (ImportError, AttributeError):
            absent.append(path)
            continue
        fields = [*getattr(owner, "__dataclass_fields__", ()), *getattr(owner, "__annotations__", ())]
        absent += [f"{path}.{name}" for name in attributes.split() if name not in fields and not hasattr(owner, name)]
    if absent:
        raise ConfigError(
            f"streammesh needs {', '.join(absent).replace(':', '.')}, which {package} {version(package)} does not "
            f"have; upgrade streammesh, or run `pip install {package}=={tested}`"
        )
