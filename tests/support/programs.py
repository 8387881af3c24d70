"""Python programs that begin at once: `Popen` is `subprocess.Popen`, but for a command line that begins with
`sys.executable` it forks a process that has imported the package (`prefork.py`).

All tests have it in the place of the usual one, whatever starts the program. Its processes are children of this one,
with an id, streams, a folder and variables of their own: they can be killed, stopped and waited for. A program begins
as usual when it has options of Python, other variables for Python than ours, or a look at what is imported; so do
modules of others, and each program outside of Linux.
"""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

__all__ = ["Popen", "prefork", "program"]

#: prctl: orphans among the descendants become children of this process, and not of the first one of the machine.
TAKE_IN_ORPHANS = 36
_turn = threading.Lock()
#: The address of the process that others are forked from, once there is one.
PLACE: list[str | bytes] = []


def prefork() -> str | bytes:
    """Start the process that others are forked from, once; the path of its socket."""
    if not PLACE:
        PLACE.append(_begin())
    return PLACE[0]


def _begin() -> str:
    folder, mine = tempfile.mkdtemp(prefix="prefork-"), os.getpid()
    path = f"{folder}/socket"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(64)
        program = str(Path(__file__).with_name("prefork.py"))
        process = subprocess.Popen(
            [sys.executable, "-P", program, str(listener.fileno())],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
        )

    def end() -> None:
        # Not in a fork of this process that ends.
        if os.getpid() == mine:
            process.communicate()
            shutil.rmtree(folder)

    atexit.register(end)
    return path


def _is_quick(words: list[str]) -> bool:
    """Whether the command line begins a program of ours that does not care what is imported already."""
    if words[:1] != [sys.executable] or len(words) < 2:
        return False
    if words[1] == "-m":
        return words[2] == "streammesh" or words[2].startswith(("tests.", "ops."))
    return "sys.modules" not in words[2] if words[1] == "-c" else not words[1].startswith("-")


def _for_python(environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that Python reads when it begins, but for those that `prefork.execute` obeys."""
    begin, obeyed = ("PYTHON", "LC_", "LANG", "LD_", "MALLOC"), ("PYTHONPATH", "PYTHONIOENCODING")
    return {name: text for name, text in environment.items() if name.startswith(begin) and name not in obeyed}


class Popen(subprocess.Popen[Any]):
    """`subprocess.Popen`, for a Python program."""

    def __exit__(self, kind: type[BaseException] | None, *rest: Any) -> None:
        # The usual one waits for the program, which may never end when the test has failed.
        if kind is not None:
            self.kill()
        super().__exit__(kind, *rest)

    def _execute_child(  # the one place where it starts something; the rest of it waits, reads and sends signals
        self,
        args: Any,
        executable: Any,
        preexec_fn: Any,
        close_fds: Any,
        pass_fds: Any,
        cwd: Any,
        env: Any,
        startupinfo: Any,
        creationflags: Any,
        shell: Any,
        p2cread: int,
        p2cwrite: int,
        c2pread: int,
        c2pwrite: int,
        errread: int,
        errwrite: int,
        restore_signals: bool,
        *rest: Any,
    ) -> None:
        *users, session, group = rest
        environment = dict(os.environ if env is None else env)
        words = list(map(str, args)) if isinstance(args, list | tuple) else []
        if (
            sys.platform != "linux"
            or not _is_quick(words)
            or any((executable, preexec_fn, pass_fds, shell, not restore_signals, group != -1))
            or users != [None, None, None, -1]
            or _for_python(environment) != _for_python(os.environ)
        ):
            start: Any = super()
            start._execute_child(
                *(args, executable, preexec_fn, close_fds, pass_fds, cwd, env, startupinfo, creationflags, shell),
                *(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite, restore_signals, *rest),
            )
            return
        job = {
            "words": words[1:],
            "cwd": os.path.abspath(cwd or "."),
            "env": environment,
            "session": bool(session),
            "waits": False,
        }
        streams = [own if given == -1 else given for own, given in enumerate((p2cread, c2pwrite, errwrite))]
        with _turn, socket.socket(socket.AF_UNIX) as connection:
            connection.connect(prefork())
            ctypes.CDLL(None).prctl(TAKE_IN_ORPHANS, 1, 0, 0, 0)
            try:
                text = json.dumps(job).encode() + b"\n"
                socket.send_fds(connection, [text[:1]], streams)
                connection.sendall(text[1:])
                with connection.makefile() as said:
                    self.pid = int(said.readline())
                    # Its parent has ended: now it is a child of ours.
                    assert said.readline() == "\n"
            finally:
                ctypes.CDLL(None).prctl(TAKE_IN_ORPHANS, 0, 0, 0, 0)
        self._child_created = True
        closing: Any = self
        closing._close_pipe_fds(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite)


@asynccontextmanager
async def program(*words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """``python WORDS…`` at the root of the project, which is killed in the end."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, *words, cwd=Path(__file__).parents[2], stderr=subprocess.DEVNULL
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
