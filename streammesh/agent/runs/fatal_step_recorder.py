"""Finds the step that ended an agent's process: a process of its own records it, since the agent cannot when code in C
holds its interpreter.

By then the kernel ends the agent (`forced_exit.end_when_held`), with the tracebacks of all its threads. Where
an agent executes a step of a run with which another agent was lost before, these go through a pipe to this process. It
passes them on to stderr, and where the thread that computed was in such a step, it notes that on the run: no further
agent tries it.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import inspect
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.runtime.forced_exit import HELD
from streammesh.serialization import codec


class Witness:
    """The witness of the agent ``me``; it starts with the first step that it watches, and ends with the agent."""

    def __init__(self, mesh: Mesh, me: str) -> None:
        self._mesh = mesh
        self._me = me
        self._process: subprocess.Popen[bytes] | None = None
        self._pipe = -1

    def watched(self, run: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """``function``, a step of the run, wrapped so that the witness knows its thread. Unchanged where nothing would
        end the process."""
        ours = str(getattr(function, "__module__", "")).startswith("streammesh.")
        if ours or HELD is None or not signal.getitimer(signal.ITIMER_VIRTUAL)[0] or not self._mesh.store.genuine:
            return function
        if self._process is None:
            self._begin()
        code = getattr(function, "__code__", None)
        place = f"{code.co_filename}:{code.co_firstlineno}" if code is not None else repr(function)

        @contextlib.contextmanager
        def told() -> Iterator[None]:
            where = threading.get_ident(), run, place
            self._tell("in", *where)
            try:
                yield
            finally:
                self._tell("out", *where)

        async def on_loop(*args: Any, **kwargs: Any) -> Any:
            with told():
                return await function(*args, **kwargs)

        def in_thread(*args: Any, **kwargs: Any) -> Any:
            with told():
                return function(*args, **kwargs)

        return on_loop if inspect.iscoroutinefunction(function) else in_thread

    def _begin(self) -> None:
        read, self._pipe = os.pipe()
        command = [sys.executable, "-m", __name__]
        self._process = subprocess.Popen(command, stdin=read, stdout=subprocess.DEVNULL, start_new_session=True)
        os.close(read)
        # Not on the command line, which everybody may read.
        self._tell(self._mesh.url, self._mesh.namespace, self._me)
        assert HELD is not None
        faulthandler.register(HELD, file=self._pipe, all_threads=True, chain=True)

    def _tell(self, *words: Any) -> None:
        with contextlib.suppress(OSError):
            os.write(self._pipe, codec.encode(words) + b"\n")

    def close(self) -> None:
        """The agent ends normally."""
        if self._process is None:
            return
        assert HELD is not None
        faulthandler.register(HELD, file=2, all_threads=True, chain=True)
        # Steps may go on in their threads, and report nothing more.
        pipe, self._pipe = self._pipe, -1
        os.close(pipe)
        self._process.terminate()
        self._process.wait()


def main() -> None:
    """Record which thread is in which step, until the agent ends."""
    url, namespace, me = codec.decode(sys.stdin.buffer.readline())
    inside: set[tuple[int, str, str]] = set()
    for line in sys.stdin.buffer:
        if line.startswith(b"["):
            word, *where = codec.decode(line)
            (inside.add if word == "in" else inside.discard)(tuple(where))
            continue
        sys.stderr.buffer.write(line)
        sys.stderr.buffer.flush()
        if line.startswith(b"Current thread 0x"):
            found = [where for where in inside if where[0] == int(line.split()[2], 16)]
            if len(found) == 1:
                # The thread of the loop may be in several steps, and any could be the cause.
                asyncio.run(_note(url, namespace, me, *found[0][1:]))


async def _note(url: str, namespace: str, me: str, run: str, place: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        await mesh.store.run("run_note_blocking", [mesh.keys.prefix(mesh.keys.shard_of(run))], [me, run, place])


if __name__ == "__main__":
    main()
