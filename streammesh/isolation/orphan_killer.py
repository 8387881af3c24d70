"""Kills the worker processes that a killed agent leaves behind.

A worker watches its agent from a thread, which cannot run while a C extension holds the GIL. So each agent starts a
small shell that waits for a pipe to close and then executes Python to kill the remaining workers.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress

from streammesh.isolation.process_tree import end_marked
from streammesh.runtime.user_forks import close_in_forks

#: Ignore signals sent to the whole service, and give idle workers two seconds to exit cleanly.
_SHELL = "trap '' INT TERM HUP; read -r line; sleep 2; exec \"$@\""


class OrphanKiller:
    """Runs ``command`` if this process exits without calling `close`. Requires Linux and /bin/sh."""

    def __init__(self, command: list[str]) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        if sys.platform == "linux":
            with suppress(OSError):
                self._process = subprocess.Popen(
                    ["/bin/sh", "-c", _SHELL, "streammesh-orphan-killer", *command],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.DEVNULL,
                    cwd="/",
                    start_new_session=True,
                )
                assert self._process.stdin
                close_in_forks(self, self._process.stdin.fileno())

    def close(self) -> None:
        """Stop the shell, because the agent has stopped its workers itself."""
        if self._process is not None:
            with self._process:
                self._process.kill()


def main() -> None:
    """Kill the processes whose mark starts with the first argument."""
    end_marked(sys.argv[1])
