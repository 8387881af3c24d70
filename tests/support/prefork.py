"""A fork server that has already imported the package, which is most of a short program's run time.

`tests.support.programs` starts the server, and stops it by closing its stdin. A client sends its descriptors
and a `Job` as JSON, and receives the PID of the new process. If the job has `waits`, the client then receives the exit
code. Otherwise the process is reparented to the nearest subreaper.
"""

from __future__ import annotations

import contextlib
import fcntl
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

#: These modules are imported before the first fork. So are those on the server's command line.
MODULES = (
    "streammesh.agent.agent",
    "streammesh.agent.lifecycle",
    "streammesh.auctions.auctions",
    "streammesh.cli.app_loader",
    "streammesh.cli.commands.agent",
    "streammesh.cli.commands.enqueue",
    "streammesh.cli.commands.runs",
    "streammesh.cli.commands.task",
    "streammesh.cli.main",
    "streammesh.cli.views.run",
    "streammesh.health",
    "streammesh.inspection.runs.run_explain",
    "streammesh.inspection.task_explain",
    "streammesh.messaging.topics",
    "streammesh.routing.router",
    "streammesh.runs.inbox",
    "streammesh.scheduling.timers",
    "streammesh.sync.mesh",
    "streammesh.tasks.bulk_acts",
    "streammesh.voting.votes",
    "encodings.idna",
    "rich.table",
    "tests.support.programs",
)


class Job(TypedDict):
    """A command line without the interpreter, with its directory and environment."""

    words: list[str]
    cwd: str
    env: dict[str, str]
    session: bool
    waits: bool
    options: list[str]
    #: The numbers of the descriptors that follow the standard streams.
    descriptors: list[int]


def fork(*, new_session: bool) -> int:
    """Like `os.fork`, but return only when the child leads its session. The client may kill its group at once."""
    if not new_session:
        return os.fork()
    read_end, write_end = os.pipe()
    child = os.fork()
    if child == 0:
        os.setsid()
    os.close(write_end)
    # The read ends when both processes have closed the write end.
    os.read(read_end, 1)
    os.close(read_end)
    return child


def move(descriptors: list[int], places: list[int]) -> None:
    # One of the descriptors may be in the place of another.
    copies = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, max(places) + 1) for descriptor in descriptors]
    for descriptor in descriptors:
        os.close(descriptor)
    for copy, place in zip(copies, places, strict=True):
        os.dup2(copy, place)
        os.close(copy)


def serve(listener: socket.socket) -> Job:
    """Fork once per request, and return the job in the child. The server exits when its stdin is closed."""
    while True:
        ready, _, _ = select.select([listener.fileno(), 0], [], [])
        if 0 in ready:
            os._exit(0)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                continue
        connection, _ = listener.accept()
        with connection:
            text, streams, _, _ = socket.recv_fds(connection, 1 << 20, 8)
            while not text.endswith(b"\n"):
                text += connection.recv(1 << 20)
            job: Job = json.loads(text)
            intermediate = os.fork()
            if intermediate == 0:
                child = fork(new_session=job["session"])
                if child == 0:
                    listener.close()
                    connection.close()
                    move(streams, [0, 1, 2, *job["descriptors"]])
                    return job
                connection.sendall(b"%d\n" % child)
                if job["waits"]:
                    for stream in streams:
                        os.close(stream)
                    _, status = os.waitpid(child, 0)
                    with contextlib.suppress(OSError):
                        connection.sendall(b"%d\n" % os.waitstatus_to_exitcode(status))
                os._exit(0)
            for stream in streams:
                os.close(stream)
            if not job["waits"]:
                os.waitpid(intermediate, 0)
                connection.sendall(b"\n")


def starts_subprocesses(words: list[str]) -> bool:
    """Whether the command starts agents in subprocesses."""
    return (
        bool({"dev", "--processes", "--reload", "ops.demo", "ops.demo_agents"} & set(words)) or words.count("--app") > 1
    )


def start_nested_server() -> Job | None:
    """Start a nested fork server from a fresh copy of this program, for the program's own Python subprocesses.

    Returns None in this process, and the job in each process that the nested server forks.
    """
    programs = sys.modules["tests.support.programs"]
    with socket.socket(socket.AF_UNIX) as listener:
        # Linux assigns an abstract address, which needs no file.
        listener.bind("")
        listener.listen(64)
        # The nested server exits when the write end of this pipe is closed.
        read_end, write_end = os.pipe()
        if os.fork():
            os.close(read_end)
            programs.SERVER_ADDRESSES.update(dict.fromkeys(programs.PRELOADED, listener.getsockname()))
            subprocess.Popen = programs.Popen  # type: ignore[misc]
            return None
        os.setsid()
        os.close(write_end)
        os.dup2(read_end, 0)
        os.close(read_end)
        devnull = os.open(os.devnull, os.O_RDWR)
        os.dup2(devnull, 1)
        os.dup2(devnull, 2)
        os.close(devnull)
        return serve(listener)


def execute(job: Job, path: list[str]) -> None:
    """Run the job like `python WORDS…`. ``path`` is the interpreter's default module search path."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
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
    sys._xoptions.update(option[2:].split("=") for option in job["options"] if "=" in option)
    sys.path[:] = [
        *[first] * ("-P" not in job["options"]),
        *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)),
        *path,
    ]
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
    # Ctrl-C is handled by pytest, which then stops this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    default_path = list(sys.path)
    package_folder = sys.argv[2]
    sys.path[:0] = [package_folder, str(Path(__file__).parents[2])]
    gc.disable()
    for name in (*MODULES, *sys.argv[3:]):
        # The environments for other Python versions have only the core dependencies, and releases have other modules.
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    # Assemble the Lua scripts once, instead of in every child. The first releases do that in another way.
    with contextlib.suppress(*[Exception] * (package_folder != sys.path[1])):
        scripts = importlib.import_module("streammesh.store.scripts")
        for file in Path(package_folder, "streammesh/lua").glob("*.lua"):
            scripts.load_script(file.stem, shebang=True, movable=False)
    # Freeze existing objects, so that the children keep sharing their memory pages.
    gc.collect()
    gc.freeze()
    gc.enable()
    # An agent unfreezes at its exit, and would then scan and copy all these modules several times.
    gc.freeze = gc.unfreeze = lambda: None
    with socket.socket(fileno=int(sys.argv[1])) as waiting:
        next_job = serve(waiting)
    if starts_subprocesses(next_job["words"]):
        next_job = start_nested_server() or next_job
    execute(next_job, default_path)
