"""The classification of release 0.4, by the folder of a class's file. Stored digests and idempotency keys follow it.

It must not change. Everything else asks `value_kinds`.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import SimpleNamespace

from streammesh.runtime.value_kinds import COLLECTIONS, is_record, name_of, per_class

_NAMESPACES = ("argparse.Namespace", "collections.ChainMap", "collections.UserDict", "collections.UserList")
_PACKAGE_DIR, _STDLIB_DIR = f"{Path(__file__).parents[1]}{os.sep}", f"{Path(os.__file__).parent}{os.sep}"
_PACKAGES, _SITE_PACKAGES = f"-packages{os.sep}", f"{os.sep}site-packages{os.sep}"


@per_class
def was_data(cls: type, workflow_file: str) -> bool:
    """Return whether the digest of a state reads an instance by its contents."""
    if cls in COLLECTIONS or cls is SimpleNamespace or name_of(cls) in _NAMESPACES:
        return True
    bases = [base for base in cls.__mro__[:-1] if base.__module__ not in ("abc", "typing", "collections.abc")]
    if not bases or any(base.__module__ in ("builtins", "enum") for base in bases) or hasattr(cls, "__del__"):
        return False
    if is_record(cls) and not (hasattr(cls, "__exit__") or hasattr(cls, "__aexit__")):
        return True
    return all(base.__module__ == "__main__" or _was_application_file(_file_of(base), workflow_file) for base in bases)


@per_class
def was_library(cls: type) -> bool:
    """Return whether a step and its digest get the original of an instance that holds a resource, and not a copy."""
    file = _file_of(cls)
    return "site-packages" in file or "dist-packages" in file or _is_recorded(file, cls.__module__)


def _file_of(cls: type) -> str:
    return getattr(sys.modules.get(cls.__module__), "__file__", None) or ""


def _was_application_file(file: str, workflow_file: str) -> bool:
    if file.startswith((_PACKAGE_DIR, "<")) or (file.startswith(_STDLIB_DIR) and _SITE_PACKAGES not in file):
        return False
    return file.endswith(".py") and _installed_package(file) in ("", _installed_package(workflow_file))


def _installed_package(file: str) -> str:
    return file.rpartition(_PACKAGES)[2].partition(os.sep)[0] if _PACKAGES in file else ""


def _is_recorded(file: str, module: str) -> bool:
    """Return whether a module's ``file`` was installed outside site-packages, as by ``pip install --target``."""
    with suppress(AttributeError, IndexError, OSError, ValueError):
        path = Path(file)
        root = path.parents[module.count(".") + (path.stem == "__init__")]
        return path.relative_to(root).as_posix() in _recorded_in(root)
    return False


@lru_cache(64)
def _recorded_in(folder: Path) -> frozenset[str]:
    texts = (record.read_text(errors="replace") for record in folder.glob("*.dist-info/RECORD"))
    return frozenset(line.partition(",")[0] for text in texts for line in text.splitlines())
