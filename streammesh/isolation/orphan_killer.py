"""Kills the worker processes of an agent that was killed, where they cannot end by themselves.

A worker watches its agent from a thread, and code in C that keeps the interpreter gives that thread no turn. So one
small shell for each agent waits for the end of a pipe, and only then becomes a Python that kills what is left.
"""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress

from streammesh.isolation.process_tree import end_marked
from streammesh.runtime.user_forks import close_in_forks

#: Signals to all processes of a service are for the agent. Idle workers get two seconds to end in order.
_SHELL = "trap '' INT TERM HUP; read -r line; sleep 2; exec \"$@\""


class OrphanKiller:
    """Runs ``command`` when this process has ended without `close`. Only on Linux, where processes are found by their
    mark, and only where there is a shell."""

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
        """End the shell: the agent has ended its workers itself."""
        if self._process is not None:
            with self._process:
                self._process.kill()


def main() -> None:
    """Kill the processes whose mark begins with the first argument."""
    end_marked(sys.argv[1])
