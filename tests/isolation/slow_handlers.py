"""Handlers that are slow, fail or report their process ID, and the agent that serves them."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import socket
import subprocess
import threading
import time
from pathlib import Path

from streammesh import Agent

__all__ = [
    "Busy",
    "app",
    "done_the_second_time",
    "fails_until_three",
    "leaves_an_end",
    "slow",
    "unsettles",
    "where",
]


class Busy(Exception):
    def __init__(self, code: int, path: str) -> None:
        super().__init__(f"busy, {code}")
        self.code, self.path = code, path


def where() -> int:
    return os.getpid()


def fails_until_three(path: str) -> str:
    with Path(path).open("a") as file:
        file.write("x")
    if Path(path).stat().st_size < 3:
        raise Busy(503, path)
    return "done"


def slow(path: str, until: str) -> int:
    """Starts a program in its group, one in a session of its own, and waits."""
    pids = [
        subprocess.Popen(["sleep", "3600"]).pid,
        subprocess.Popen(["sleep", "3600"], start_new_session=True).pid,
        subprocess.Popen(["setsid", "-f", "sleep", "3601"]).pid,
        os.getpid(),
    ]
    Path(f"{path}.new").write_text(" ".join(map(str, pids)))
    Path(f"{path}.new").rename(path)
    while not Path(until).exists():
        time.sleep(0.01)
    return os.getpid()


def leaves_an_end(path: str) -> None:
    """Leaves a thread that ends the process as soon as there is the file ``path``."""

    def end() -> None:
        while not Path(path).exists():
            time.sleep(0.01)
        os._exit(9)

    threading.Thread(target=end, daemon=True).start()


def done_the_second_time(path: str) -> str:
    if Path(path).exists():
        return "done"
    Path(path).touch()
    time.sleep(3600)
    return "never"


def unsettles() -> list[object]:
    """Changes settings of its process, and returns them as they were."""
    before: list[object] = [
        socket.getdefaulttimeout(),
        gc.isenabled(),
        logging.getLogger().isEnabledFor(logging.CRITICAL),
    ]
    socket.setdefaulttimeout(0.001)
    gc.disable()
    logging.disable()
    return before


app = Agent("slow", slots=3, grace=8.0)
app.capability("slow", isolation="process")(slow)
app.capability("late", isolation="process", timeout=0.5)(slow)
app.capability("where", isolation="process")(where)


def leave_a_mark(path: object, *_: object) -> None:
    """Called by nobody here: as a function of RQ, or as its callback, which gets the job."""
    Path(getattr(path, "description", str(path))).touch()


LOOPS: list[asyncio.AbstractEventLoop] = []
TIMERS: list[asyncio.TimerHandle] = []


async def counts_loops(leaves: str = "") -> list[int]:
    """How many tasks and loops this process has had, and how many timers of earlier tasks are still set."""
    left = sum(not timer.cancelled() for timer in TIMERS)
    LOOPS.append(asyncio.get_running_loop())
    TIMERS.append(LOOPS[-1].call_later(3600, print))
    if leaves == "a task":
        await asyncio.wait([asyncio.create_task(asyncio.Event().wait())], timeout=0)
    elif leaves == "a server":
        await asyncio.start_server(print, "127.0.0.1")
    return [len(LOOPS), len(set(LOOPS)), left]
