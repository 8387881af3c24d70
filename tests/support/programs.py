"""A `subprocess.Popen` replacement that starts Python programs quickly, by forking them from `prefork.py`.

It replaces `subprocess.Popen` in all tests, and applies to commands that start with `sys.executable`. The forked
processes are children of this process, with their own PID, streams, directory and environment. They can be killed,
stopped and waited for.

A program starts normally if it has interpreter options other than `FORKABLE_OPTIONS`, sets different Python variables
or reads `sys.modules`. Third-party modules other than RQ's also start normally, as does every program outside Linux.
"""

from __future__ import annotations

import asyncio
import atexit
import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import takewhile
from pathlib import Path
from typing import Any

__all__ = ["Popen", "prefork", "program"]

#: Options for a pytest process that does not read pyproject.toml, which explains them.
UNUSED_PLUGINS = "-pno:django -pno:langsmith_plugin -pno:schemathesis -pno:valkey"
#: The prctl option that reparents orphaned descendants to this process instead of to init.
PR_SET_CHILD_SUBREAPER = 36
_fork_lock = threading.Lock()
#: Libraries that take seconds to import get a separate fork server. A program uses the first matching pattern.
PRELOADED = {
    r"pydantic.ai|demo_agents|(team|insurance)_app": "pydantic_ai.models.function pydantic_ai.models.test",
    r"openai.(agents|support)": "agents",
    r"langgraph": "langgraph.graph",
    r"tests\.sql\.shop": "psycopg_pool sqlalchemy.ext.asyncio sqlalchemy.orm sqlalchemy.dialects.postgresql asyncpg",
    r"streammesh.* (serve|mcp) |tests\.gateway|mcp_stock": "uvicorn jsonschema mcp.server.mcpserver a2a.server.routes",
    r"": "",
}
#: By pattern, or by the folder of a release: the address of each fork server that has started.
SERVER_ADDRESSES: dict[str, str | bytes] = {}
#: With these options, a program is forked from a server that has imported the package on the program's PYTHONPATH.
RELEASE_OPTIONS = ("-P", "-Xrelease")
#: The second is how a supervisor starts its agents.
FORKABLE_OPTIONS = re.compile(rf"{' '.join(RELEASE_OPTIONS)}|-Xstreammesh_stdin=\d+|")
ROOT = Path(__file__).parents[2]


def prefork(program: str = "", package_folder: Path = ROOT) -> str | bytes:
    """Return the socket address of the fork server for a command line or source code. Starts the server if needed."""
    key = next(pattern for pattern in PRELOADED if re.search(pattern, program))
    key = key if package_folder == ROOT else str(package_folder)
    if key not in SERVER_ADDRESSES:
        SERVER_ADDRESSES[key] = _start_fork_server(package_folder, PRELOADED.get(key, "").split())
    return SERVER_ADDRESSES[key]


def _package_folder(environment: Mapping[str, str]) -> Path:
    folders = map(Path, filter(None, environment.get("PYTHONPATH", "").split(os.pathsep)))
    return next((folder.resolve() for folder in folders if (folder / "streammesh").is_dir()), ROOT)


def _start_fork_server(package_folder: Path, modules: list[str]) -> str:
    folder, owner_pid = tempfile.mkdtemp(prefix="prefork-"), os.getpid()
    path = f"{folder}/socket"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen(64)
        program = str(Path(__file__).with_name("prefork.py"))
        process = subprocess.Popen(
            [sys.executable, "-P", program, str(listener.fileno()), str(package_folder), *modules],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
        )

    def end() -> None:
        # A forked child also runs this function at exit, and must not stop the server.
        if os.getpid() == owner_pid:
            process.communicate()
            shutil.rmtree(folder)

    atexit.register(end)
    return path


def _can_fork(words: list[str]) -> bool:
    """Whether the command runs one of our programs that does not depend on which modules are already imported."""
    if words[:1] != [sys.executable] or len(words) < 2:
        return False
    if words[1] == "-m":
        return words[2] in ("streammesh", "rq.cli") or words[2].startswith(("tests.", "ops."))
    return "sys.modules" not in words[2] if words[1] == "-c" else not words[1].startswith("-")


def _startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """The variables that Python reads at startup, except those that `prefork.execute` applies."""
    prefixes, applied = ("PYTHON", "LC_", "LANG", "LD_", "MALLOC"), ("PYTHONPATH", "PYTHONIOENCODING")
    # A program that asks for no hash seed can have any.
    environment = {"PYTHONHASHSEED": os.environ.get("PYTHONHASHSEED", ""), **environment}
    return {name: text for name, text in environment.items() if name.startswith(prefixes) and name not in applied}


class Popen(subprocess.Popen[Any]):
    """A `subprocess.Popen` that forks Python programs from the fork server."""

    def __exit__(self, kind: type[BaseException] | None, *rest: Any) -> None:
        # The base class waits for the program, which may never exit after a test has failed.
        if kind is not None:
            self.kill()
        super().__exit__(kind, *rest)

    def _execute_child(  # the only method of Popen that starts a process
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
        options = list(takewhile(lambda word: word.startswith(("-P", "-X")), words[1:]))
        del words[1 : 1 + len(options)]
        if (
            sys.platform != "linux"
            or not _can_fork(words)
            or not FORKABLE_OPTIONS.fullmatch(" ".join(options))
            or (pass_fds and not options)
            or any((executable, preexec_fn, shell, not restore_signals, group != -1))
            or users != [None, None, None, -1]
            or _startup_variables(environment) != _startup_variables(os.environ)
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
            "options": options,
            "descriptors": list(pass_fds),
        }
        streams = [own if given == -1 else given for own, given in enumerate((p2cread, c2pwrite, errwrite))]
        script = Path(job["cwd"], words[1])
        source = script.read_text(errors="replace") if script.is_file() else ""
        with _fork_lock, socket.socket(socket.AF_UNIX) as connection:
            package_folder = _package_folder(environment) if "-Xrelease" in options else ROOT
            connection.connect(prefork(f"{' '.join(words[1:])}\n{source}", package_folder))
            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                text = json.dumps(job).encode() + b"\n"
                socket.send_fds(connection, [text[:1]], [*streams, *pass_fds])
                connection.sendall(text[1:])
                with connection.makefile() as replies:
                    self.pid = int(replies.readline())
                    # The intermediate parent has exited, so the process is now our child.
                    assert replies.readline() == "\n"
            finally:
                ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        self._child_created = True
        closing: Any = self
        closing._close_pipe_fds(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite)


@asynccontextmanager
async def program(*words: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run ``python WORDS…`` in the project root, and kill it when the block exits."""
    process = await asyncio.create_subprocess_exec(sys.executable, *words, cwd=ROOT, stderr=subprocess.DEVNULL)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
