"""Loads the agent's script in a worker process without running its ``if __name__ == "__main__":`` block."""

from __future__ import annotations

import gc
import runpy
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

#: The same name that multiprocessing uses.
MAIN_ALIAS = "__mp_main__"


def load_script(main: Mapping[str, str]) -> ModuleType:
    """Load the script by its module ``name`` or ``path``, and make it the main module. Its errors propagate."""
    # Importing multiprocessing aliases that name to the current main module, so it must happen first.
    import multiprocessing  # noqa: F401

    if sys.modules[MAIN_ALIAS].__name__ == MAIN_ALIAS:
        return sys.modules[MAIN_ALIAS]
    found: list[ModuleType] = []

    def no_globals() -> Iterator[Any]:
        """Capture the real module when runpy reads the initial globals.

        Runpy returns only a copy of the globals, and the script's functions would not see changes to the copy.
        """
        found.append(sys.modules[MAIN_ALIAS])
        yield from ()

    given: Any = no_globals()
    if main.get("name"):
        runpy.run_module(main["name"], given, MAIN_ALIAS, alter_sys=True)
    else:
        runpy.run_path(main["path"], given, MAIN_ALIAS)
    module = sys.modules["__main__"] = sys.modules[MAIN_ALIAS] = found[0]
    for obj in gc.get_objects():
        # Match the agent. Otherwise joblib pickles these by name, and its processes never load the script.
        if issubclass(type(obj), (type, FunctionType)):
            with suppress(Exception):
                if obj.__module__ == MAIN_ALIAS:
                    obj.__module__ = "__main__"
    return module
