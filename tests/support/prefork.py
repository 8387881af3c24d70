"""The process from which others are forked: it has imported the package, which is most of the time of a short program.

`tests.support.programs` starts it, and ends it by closing its standard input. A client of the socket sends the
three standard streams and a `Job` as JSON, and gets the id of the process that does it; then, if it `waits`, its exit
code. If it does not, the process becomes a child of the nearest ancestor that takes in orphans.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import TypedDict

#: Imported before the first fork. A program imports everything else by itself.
MODULES = (
    "streammesh.agent.agent",
    "streammesh.agent.lifecycle",
    "streammesh.cli.main",
    "streammesh.cli.views.run",
    "streammesh.health",
    "streammesh.inspection.run_explain",
    "streammesh.inspection.task_explain",
    "streammesh.sync.mesh",
    "rich.table",
    "tests.support.programs",
)


class Job(TypedDict):
    """A command line without the interpreter, and where it is executed."""

    words: list[str]
    cwd: str
    env: dict[str, str]
    session: bool
    waits: bool


def serve(listener: socket.socket) -> Job:
    """Fork for each that asks. Returns in the new process, which has the streams and the job; ends with the tests."""
    while True:
        ready, _, _ = select.select([listener.fileno(), 0], [], [])
        if 0 in ready:
            os._exit(0)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                continue
        connection, _ = listener.accept()
        with connection:
            text, streams, _, _ = socket.recv_fds(connection, 1 << 20, 3)
            while not text.endswith(b"\n"):
                text += connection.recv(1 << 20)
            job: Job = json.loads(text)
            between = os.fork()
            if between == 0:
                begun = os.fork()
                if begun == 0:
                    for stream, place in zip(streams, range(3), strict=True):
                        os.dup2(stream, place)
                        os.close(stream)
                    listener.close()
                    return job
                connection.sendall(b"%d\n" % begun)
                if job["waits"]:
                    for stream in streams:
                        os.close(stream)
                    _, status = os.waitpid(begun, 0)
                    with contextlib.suppress(OSError):
                        connection.sendall(b"%d\n" % os.waitstatus_to_exitcode(status))
                os._exit(0)
            for stream in streams:
                os.close(stream)
            if not job["waits"]:
                os.waitpid(between, 0)
                connection.sendall(b"\n")


def starts_others(words: list[str]) -> bool:
    """Whether the command line is one that has agents in processes of their own."""
    return bool({"dev", "--processes", "--reload", "ops.demo"} & set(words)) or words.count("--app") > 1


def lend() -> Job | None:
    """Let this program fork the Python programs that it starts, too, from a copy of it that has done nothing yet.

    Returns None in this process, and in each of those its job.
    """
    programs = sys.modules["tests.support.programs"]
    with socket.socket(socket.AF_UNIX) as listener:
        # An address without a file, which Linux makes.
        listener.bind("")
        listener.listen(64)
        # The copy ends when nobody holds the other side any more.
        ends, alive = os.pipe()
        if os.fork():
            os.close(ends)
            programs.PLACE[:] = [listener.getsockname()]
            subprocess.Popen = programs.Popen  # type: ignore[misc]
            return None
        os.setsid()
        os.close(alive)
        os.dup2(ends, 0)
        os.close(ends)
        nowhere = os.open(os.devnull, os.O_RDWR)
        os.dup2(nowhere, 1)
        os.dup2(nowhere, 2)
        os.close(nowhere)
        return serve(listener)


def execute(job: Job, path: list[str]) -> None:
    """Do as `python WORDS…` does; ``path`` is where Python itself looks for modules."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if job["session"]:
        os.setsid()
    encoding, _, errors = job["env"].get("PYTHONIOENCODING", "").partition(":")
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", closefd=False, encoding=encoding or None, errors=errors or None)
    sys.stderr = os.fdopen(2, "w", buffering=1, encoding=encoding or None, errors="backslashreplace", closefd=False)
    os.chdir(job["cwd"])
    os.environ.clear()
    os.environ.update(job["env"])
    kind, *rest = job["words"]
    if kind not in ("-c", "-m"):
        kind, rest = "", job["words"]
    first = {"-c": "", "-m": job["cwd"]}.get(kind, str(Path(rest[0]).resolve().parent))
    sys.path[:] = [first, *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)), *path]
    sys.argv = [kind or rest[0], *rest[1:]]
    if kind == "-m":
        importlib.import_module("runpy").run_module(rest[0], run_name="__main__", alter_sys=True)
        return
    sys.modules["__main__"] = main = ModuleType("__main__")
    code = rest[0] if kind else Path(rest[0]).read_text()
    if not kind:
        main.__file__ = rest[0]
    exec(compile(code, "<string>" if kind else rest[0], "exec"), main.__dict__)  # noqa: S102


if __name__ == "__main__":
    # Ctrl-C is for the tests, which end this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    usual = list(sys.path)
    sys.path.insert(0, str(Path(__file__).parents[2]))
    for name in MODULES:
        # The environments of the other Pythons have the core alone.
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    # The scripts that agents and clients call, put together once for all.
    scripts = importlib.import_module("streammesh.store.scripts")
    for file in (Path(__file__).parents[2] / "streammesh/lua").glob("*.lua"):
        scripts.load_script(file.stem, shebang=True, movable=False)
    # The objects that exist by now stay as they are, in memory that all of them share.
    gc.collect()
    gc.freeze()
    with socket.socket(fileno=int(sys.argv[1])) as waiting:
        todo = serve(waiting)
    if starts_others(todo["words"]):
        todo = lend() or todo
    execute(todo, usual)
