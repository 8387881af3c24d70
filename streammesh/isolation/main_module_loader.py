"""Loads the agent's script in a worker process, without what stands under ``if __name__ == "__main__":``."""

from __future__ import annotations

import gc
import runpy
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any

#: The name under which multiprocessing loads a script, too.
NAME = "__mp_main__"


def load_script(main: Mapping[str, str]) -> ModuleType:
    """The main module of this process from now on; ``main`` has the script's ``name`` as a module, or its ``path``.
    Raises what the script raises."""
    # The import of multiprocessing makes that name an alias of this process's main module: it has to happen before.
    import multiprocessing  # noqa: F401

    if sys.modules[NAME].__name__ == NAME:
        return sys.modules[NAME]
    found: list[ModuleType] = []

    def no_globals() -> Iterator[Any]:
        """runpy reads them when it has made the module. It returns only a copy of that, and the script's functions
        would not see what is set on the copy."""
        found.append(sys.modules[NAME])
        yield from ()

    given: Any = no_globals()
    if main.get("name"):
        runpy.run_module(main["name"], given, NAME, alter_sys=True)
    else:
        runpy.run_path(main["path"], given, NAME)
    module = sys.modules["__main__"] = sys.modules[NAME] = found[0]
    for one in gc.get_objects():
        # As in the agent. Else joblib sends only their names to its processes, which never load the script.
        if issubclass(type(one), (type, FunctionType)):
            with suppress(Exception):
                if one.__module__ == NAME:
                    one.__module__ = "__main__"
    return module
