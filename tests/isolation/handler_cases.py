"""Misbehaving handlers, one function per case, and the agent that serves them in worker processes.

DEEDS holds the expected outcome of each task: a result, or an error class and message. It also holds the text that the
agent must log.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import ctypes
import decimal
import functools
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tenacity

from streammesh import Agent, Defer, Reject, Retry
from streammesh.errors import TaskFailed
from tests.isolation import leftover_cases
from tests.isolation.expected_outcome import DEEDS, dead, deed

__all__ = ["DEEDS", "agent", "leftover_cases"]

MIB = 1024 * 1024
log = logging.getLogger("deeds")
tenant = contextvars.ContextVar("tenant", default="nobody")


class Refused(Exception):
    """Cannot be made from its own text, holds what no pickle and no JSON can."""

    def __init__(self, code: int, why: str) -> None:
        super().__init__(f"{code}: {why}")
        self.code, self.lock = code, threading.Lock()


class Wordless(Exception):
    def __str__(self) -> str:
        raise ValueError("no words")


class Careless(BaseException):
    pass


@dataclass
class Line:
    item: str
    count: int


@dataclass
class Order:
    customer: str
    line: Line


# -- results


@deed({"sum": 3}, payload={"a": 1, "b": 2})
def adds(a: int, b: int) -> dict[str, int]:
    return {"sum": a + b}


@deed(6, payload={"n": 3})
async def doubles(n: int) -> int:
    await asyncio.sleep(0)
    return 2 * n


def plainly(function: Any) -> Any:
    @functools.wraps(function)
    def wrapper(**given: Any) -> Any:
        return function(**given)

    return wrapper


@deed(8, payload={"n": 4})
@plainly
async def doubles_in_a_wrapper(n: int) -> int:
    await asyncio.sleep(0)
    return 2 * n


@deed("Order book", payload={"order": {"customer": "Ada", "line": {"item": "book", "count": 1}}})
def takes_an_order(order: Order) -> str:
    line: Any = order.line
    return f"{type(order).__name__} {line.item if isinstance(line, Line) else line['item']}"


@deed(dead("is missing order"), payload={"odrer": 1})
def takes_another_order(order: Order) -> None: ...


@deed({"sum": 12.5})
def sums_as_databases_do() -> dict[str, float]:
    return {"sum": decimal.Decimal("12.50")}  # type: ignore[dict-item]


@deed(dead(r"the result .*"))
def returns_a_lock() -> Any:
    return threading.Lock()


@deed(dead(r"the result contains NaN"))
def returns_nan() -> float:
    return float("nan")


@deed(dead(r"\d+ bytes"))
def returns_too_much() -> str:
    return "x" * (64 * MIB + 1)


@deed(MIB - 100)
def returns_much() -> int:
    return len("x" * (MIB - 100))


# -- errors


@deed(dead(r"^[^\n]*Refused: 503: busy"))
def is_refused() -> None:
    raise Refused(503, "busy")


@deed(
    dead("after 3 attempts|Refused: 503"),
    retries=0,
    retry=tenacity.Retrying(
        stop=tenacity.stop_after_attempt(3), wait=tenacity.wait_none(), retry=tenacity.retry_if_exception_type(Refused)
    ),
)
def is_refused_thrice() -> None:
    raise Refused(503, "busy")


@deed(
    "the third",
    payload={"path": ""},
    retry=tenacity.Retrying(
        stop=tenacity.stop_after_attempt(3),
        wait=tenacity.wait_none(),
        retry=tenacity.retry_if_exception(lambda error: isinstance(error, Refused) and not error.lock.locked()),
    ),
)
def is_done_the_third_time(path: str) -> str:
    with Path(path).open("a") as file:
        file.write("x")
    if Path(path).stat().st_size < 3:
        raise Refused(503, "busy")
    return "the third"


@deed(dead("Wordless"))
def is_wordless() -> None:
    raise Wordless


@deed(dead("ValueError: xxx"))
def is_endless() -> None:
    raise ValueError("x" * 3 * MIB)


@deed(dead(r"ValueError: \\ud800"))
def is_no_text() -> None:
    raise ValueError("\ud800")


@deed(dead("Careless: oops"))
def is_careless() -> None:
    raise Careless("oops")


@deed(dead("ExceptionGroup: two"))
def is_a_group() -> None:
    raise ExceptionGroup("two", [ValueError(1), ValueError(2)])


@deed(dead("RecursionError"))
def recurses() -> None:
    recurses()


@deed(dead("^StopIteration"))
def finds_no_next() -> None:
    next(iter(()))


class Proxying(Exception):
    def __getattr__(self, name: str) -> Any:
        return {"code": 503}[name]


@deed(dead("^Proxying: unavailable"))
def raises_an_error_that_proxies_attributes() -> None:
    raise Proxying("unavailable")


class Hasty(Reject):
    def __init__(self, code: int) -> None:
        self.code = code


@deed((TaskFailed, "^Hasty: 7$"))
def rejects_hastily() -> None:
    raise Hasty(7)


@deed(dead("FileNotFoundError"))
def finds_nothing() -> None:
    Path("/nowhere/at/all").read_text()


@deed(dead("CancelledError|cancelled"))
def is_cancelled() -> None:
    raise asyncio.CancelledError


@deed(dead("[cC]ancelled"))
def is_cancelled_in_a_thread() -> None:
    raise concurrent.futures.CancelledError


@deed(dead("KeyboardInterrupt"))
def is_interrupted() -> None:
    raise KeyboardInterrupt


@deed(dead("GeneratorExit"))
async def is_closed() -> None:
    raise GeneratorExit


@deed(dead("StopIteration"))
def stops() -> None:
    next(iter([]))


@deed((TaskFailed, "not today"))
def rejects() -> None:
    raise Reject("not today")


@deed("shipped", payload={"path": ""})
def comes_again(path: str) -> str:
    if not Path(path).exists():
        Path(path).touch()
        raise Retry(after=0.05, reason="the van is away")
    return "shipped"


@deed("shipped", payload={"path": ""})
def is_deferred(path: str) -> str:
    if not Path(path).exists():
        Path(path).touch()
        raise Defer(0.05, "the van is away")
    return "shipped"


# -- ends


@deed(dead("SystemExit: 3"))
def leaves() -> None:
    sys.exit(3)


@deed(dead(r"SIGKILL \(signal 9\).*memory"))
def is_killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@deed(dead(r"SIGSEGV \(signal 11\).*native code"), says="Fatal Python error: Segmentation fault")
def crashes() -> None:
    ctypes.string_at(0)


@deed(dead(r"SIGABRT \(signal 6\)"))
def aborts() -> None:
    os.abort()


@deed("went on")
def is_terminated() -> str:
    os.kill(os.getpid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGINT)
    return "went on"


@deed(dead(r"took longer than 0\.3 s"), timeout=0.3)
def loops() -> None:
    while True:
        pass


@deed(dead(r"took longer than 0\.3 s"), timeout=0.3)
def cannot_be_stopped() -> None:
    while True:
        try:
            time.sleep(10)
        except BaseException:
            log.info("not me")


@deed(dead("MemoryError.*memory limit of .* is 1073741824 bytes"), memory=1024 * MIB)
def takes_all_memory() -> int:
    return len(b"x" * (2048 * MIB))


# -- what it writes, reads and starts


@deed("ok", says="a line of a handler\n")
def prints() -> str:
    sys.stdout.write("a line of ")
    print("a handler")  # noqa: T201
    return "ok"


@deed("ok", says="a word of a handler without its end")
def prints_no_line() -> str:
    print("a word of a handler without its end", end="")  # noqa: T201
    return "ok"


@deed("ok", says="what a handler logs")
def logs() -> str:
    log.info("what a handler %s", "logs")
    return "ok"


@deed("ok", says="frame 1 of 100\n")
def runs_a_program() -> str:
    subprocess.run(["echo", "frame 1 of 100"], check=True)
    return "ok"


@deed("ok", says="said by a shell\n")
def runs_a_shell() -> str:
    os.system("echo said by a shell >&2")
    return "ok"


@deed("")
def reads() -> str:
    return sys.stdin.read()


@deed("")
def reads_by_a_program() -> str:
    return subprocess.run(["cat"], check=True, capture_output=True, text=True).stdout


@deed("ok")
def closes_its_streams() -> str:
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        stream.close()
    return "ok"


# -- what it leaves behind


@deed("ok", says="left behind stdin, stdout or stderr closed; its process exits")
def closes_files_that_it_has_not_opened() -> str:
    """All but its output and the socket to the agent."""
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if int(name) > 2 and not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                os.close(int(name))
    return "ok"


@deed([True, True, True])
def takes_away_its_surroundings() -> list[bool]:
    found = ["PATH" in os.environ, any("site-packages" in one for one in sys.path), sys.getrecursionlimit() > 500]
    os.environ.clear()
    sys.path.clear()
    sys.setrecursionlimit(200)
    return found


@deed("ok")
def forks() -> str:
    """Comes back twice."""
    os.fork()
    return "ok"


@deed([1, 4, 9])
def has_a_pool() -> list[int]:
    with multiprocessing.get_context("fork").Pool(2) as pool:
        return pool.map(square, [1, 2, 3])


@deed([1, 4, 9])
def has_a_spawned_pool() -> list[int]:
    with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return list(pool.map(square, [1, 2, 3]))


def square(n: int) -> int:
    return n * n


class Laden(Exception):
    def __init__(self) -> None:
        super().__init__("much", "\ud800", {1, 2}, [[]])
        for n in range(2000):
            setattr(self, f"a{n}", "x" * 1000)
        deep: Any = []
        for _ in range(63):
            deep = [deep]
        self.deep = deep


@deed(dead("Laden"), retries=0)
def is_laden() -> None:
    raise Laden


class Shy(Exception):
    __module__ = None  # type: ignore[assignment]

    @property
    def args(self) -> Any:  # type: ignore[override]
        raise ValueError("not for you")


@deed(dead("Shy"))
def is_shy() -> None:
    raise Shy


@deed(dead("use and close only file descriptors that you opened"))
def writes_to_all_files() -> None:
    for number in range(3, 256):
        with contextlib.suppress(OSError):
            os.write(number, b"hello\n")


@deed(dead("use and close only file descriptors that you opened"))
def closes_all_files() -> None:
    os.closerange(3, 256)


def sets_its_context() -> list[str]:
    """The values that it finds, before it changes them."""
    found = [tenant.get(), str(decimal.Decimal(1) / 3)]
    tenant.set("ada")
    decimal.getcontext().prec = 3
    return found


async def sets_its_context_in_a_loop() -> list[str]:
    return sets_its_context()


agent = Agent("deeds", slots=8, lease=3.0, grace=5.0)
for isolation in ("process", "rq"):
    for one in DEEDS:
        agent.capability(f"{isolation}-{one.name}", isolation=isolation, **one.options)(one.function)


@agent.capability("process-plain", isolation="process")
def process_plain(n: int) -> int:
    return n


@agent.capability("process-speaks", isolation="process")
def process_speaks(words: str) -> bool:
    """Says them itself and by a program; returns whether its output waits for who reads it."""
    print(words)  # noqa: T201
    subprocess.run(["echo", words, "again"], check=True)
    return os.get_blocking(1)


@agent.capability("rq-plain", isolation="rq")
def rq_plain(n: int) -> int:
    return n


for function in (sets_its_context, sets_its_context_in_a_loop):
    agent.capability(function.__name__.replace("_", "-"), isolation="process")(function)
