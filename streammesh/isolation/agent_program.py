"""The parts of the agent's program state that its worker processes inherit."""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, cast

from streammesh.isolation.django_test_databases import test_databases

#: The module that `streammesh agent --app` has imported, or ''.
app_module: ContextVar[str] = ContextVar("streammesh_app_module", default="")


class AgentProgram:
    """A snapshot of the main module, the application's module, arguments and working directory.

    It is taken at startup, because handlers may change them temporarily, for example with `contextlib.chdir`.
    """

    def __init__(self) -> None:
        main = {**_main(), "app": app_module.get(), "databases": test_databases.get()}
        # Applications sometimes put a Path in sys.argv.
        self._fixed = {"main": main, "argv": [*map(str, sys.argv)] or [""]}
        self._folder = ""
        with suppress(OSError):
            self._folder = os.getcwd()

    @property
    def folder(self) -> str | None:
        """The working directory for a worker, or None if it no longer exists."""
        return self._folder if os.path.isdir(self._folder) else None

    def surroundings(self) -> dict[str, Any]:
        """Return the import path, arguments, main module and log levels for a worker."""
        root = logging.getLogger()
        named = [log for log in [*root.manager.loggerDict.values()] if isinstance(log, logging.Logger) and log.level]
        # The import system ignores entries that are not strings.
        path = [entry for entry in cast("list[object]", sys.path) if isinstance(entry, str)]
        return {"path": path, **self._fixed, "level": root.level, "levels": {log.name: log.level for log in named}}


def _main() -> dict[str, str]:
    """Return the module name or file path from which another process can load the main module."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    path = getattr(main, "__file__", None)
    if spec is not None and spec.name in ("cProfile", "profile"):
        # Profilers run the program without making it the main module.
        return {"path": os.path.abspath(sys.argv[0])} if os.path.isfile(sys.argv[0]) else {"name": sys.argv[0]}
    if spec is not None and spec.name != "__main__":
        return {"name": str(spec.name)}
    if spec is not None and path and os.path.basename(path) == "__main__.py":
        # The program is a directory or a zip archive.
        path = os.path.dirname(path)
    return {"path": os.path.abspath(path)} if path else {}
