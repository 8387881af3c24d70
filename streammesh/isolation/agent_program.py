"""The program of an agent, as its worker processes take it over."""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress
from typing import Any, cast


class AgentProgram:
    """Its main module, arguments and folder as they are when this is made, at the agent's start: a handler may change
    them for a while, as by `runpy.run_path` or `contextlib.chdir`."""

    def __init__(self) -> None:
        # Applications put a Path there.
        self._fixed = {"main": _main(), "argv": [*map(str, sys.argv)] or [""]}
        self._folder = ""
        with suppress(OSError):
            self._folder = os.getcwd()

    @property
    def folder(self) -> str | None:
        """Where a worker begins; None where that folder is gone."""
        return self._folder if os.path.isdir(self._folder) else None

    def surroundings(self) -> dict[str, Any]:
        """The settings that a worker takes over: modules, arguments, the main module, the levels of the log."""
        root = logging.getLogger()
        named = [one for one in [*root.manager.loggerDict.values()] if isinstance(one, logging.Logger) and one.level]
        # Imports pass over a Path.
        path = [one for one in cast("list[object]", sys.path) if isinstance(one, str)]
        return {"path": path, **self._fixed, "level": root.level, "levels": {one.name: one.level for one in named}}


def _main() -> dict[str, str]:
    """How another process can load the main module: as a module, or as a file."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    path = getattr(main, "__file__", None)
    if spec is not None and spec.name in ("cProfile", "profile"):
        # They run the program beside their own main module.
        return {"path": os.path.abspath(sys.argv[0])} if os.path.isfile(sys.argv[0]) else {"name": sys.argv[0]}
    if spec is not None and spec.name != "__main__":
        return {"name": str(spec.name)}
    if spec is not None and path and os.path.basename(path) == "__main__.py":
        # The main module of a folder or an archive.
        path = os.path.dirname(path)
    return {"path": os.path.abspath(path)} if path else {}
