"""Watch the Python files under the current directory for `--reload`."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.util import cache_from_source

from watchfiles import PythonFilter, awatch

_log = logging.getLogger("streammesh.agent")


async def watch_files(restart: Callable[[], None], stopping: asyncio.Event) -> None:
    """Call ``restart`` after each change, until ``stopping`` is set. A failure is logged."""

    async def watch(*folders: str, recursive: bool) -> None:
        async for changes in awatch(*folders, watch_filter=PythonFilter(), stop_event=stopping, recursive=recursive):
            paths = {path for _, path in changes}
            _log.info("%s changed: draining and restarting", ", ".join(sorted({*map(os.path.basename, paths)})[:3]))
            for path in paths:
                # Python reuses the bytecode of a file that was saved twice in one second with the same size.
                with suppress(OSError):
                    os.unlink(cache_from_source(path))
            restart()
            if not recursive:
                # The change may use a new folder.
                return

    # One unreadable folder fails this watch. With `ignore_permission_denied`, it would skip readable folders too.
    with suppress(Exception):
        await watch(os.getcwd(), recursive=True)
    try:
        while not stopping.is_set():
            await watch(*_readable_folders(), recursive=False)
    except Exception as error:
        _log.error("--reload stopped watching files: %s; restart this command to run changed code", error)


def _readable_folders() -> Iterator[str]:
    for folder, inner, _ in os.walk(os.getcwd()):
        inner[:] = [name for name in inner if name not in PythonFilter.ignore_dirs]
        yield folder
