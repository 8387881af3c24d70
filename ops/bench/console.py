"""The console on a large mesh: the Redis time and response time of each page, and the load of ten open tabs."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

from ops.bench.figures import Figure
from ops.bench.process import ROOT, Server
from ops.bench.workload_size import Size

__all__ = ["crowd", "measure"]

Say = Callable[[str], None]

#: The number of capabilities and workflows in the mesh.
NAMES = 20
PORTION = 1000
PAGES = (
    *("/", "/inbox", "/dead", "/tasks", "/tasks?state=all", "/tasks?state=dead", "/tasks?capability=c1", "/runs"),
    *("/runs?state=parked", "/runs?state=cancelled", "/schedules", "/decisions", "/capabilities", "/agents"),
    *("/limits", "/events", "/tasks/t0", "/runs/r1", "/capabilities/c1", "/flows/t0"),
)
TABS = 10
#: The target for ten tabs, in commands per second.
COMMANDS = 1.2


def crowd(server: Server, kind: str, count: int) -> None:
    """Add ``count`` queued ``tasks``, ``runs`` or ``letters`` to the mesh."""
    fill = server.client.register_script((Path(__file__).parent / "crowded.lua").read_text(encoding="utf-8"))
    for first in range(0, count, PORTION):
        at = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        fill(["{mesh}:"], [kind, first, min(first + PORTION, count) - 1, at, NAMES])


class Console:
    """An HTTP client that is logged in to a `streammesh web` process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout
        link = urlsplit(json.loads(process.stdout.readline())["link"])
        self._place = link.hostname or "", link.port
        self._cookie = ""
        with closing(HTTPConnection(*self._place, timeout=30)) as line:
            line.request("GET", f"{link.path}?{link.query}")
            self._cookie = str(line.getresponse().getheader("set-cookie")).partition(";")[0]

    def get(self, path: str) -> float:
        """Fetch a page and return the milliseconds that it took. Raises RuntimeError if the request fails."""
        began = time.perf_counter()
        line = HTTPConnection(*self._place, timeout=30)
        line.request("GET", path, headers={"cookie": self._cookie, "accept": "text/html"})
        answer = line.getresponse()
        answer.read()
        line.close()
        if answer.status != 200:
            raise RuntimeError(f"{path} answers {answer.status}")
        return (time.perf_counter() - began) * 1000


@contextmanager
def served(server: Server) -> Iterator[Console]:
    """Run the console in a separate process."""
    command = [sys.executable, "-m", "streammesh", "-u", server.url, "web", "--port", "0", "--json"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Console(process)
        finally:
            process.terminate()


def _took(server: Server, heard: str) -> float:
    """Repeat a script call that MONITOR showed, and return its Redis time in ms.

    The fastest of ten calls counts, because other programs share the machine.
    """

    def spent() -> float:
        return float(server.client.info("commandstats")["cmdstat_evalsha_ro"]["usec"])

    times = []
    for _ in range(10):
        before = spent()
        server.client.execute_command(*shlex.split(heard.partition("] ")[2]))
        times.append((spent() - before) / 1000)
    return min(times)


def measure(size: Size, say: Say) -> list[Figure]:
    """Measure each page alone, then ten open tabs, then the console without visitors."""
    with Server() as server, served(server) as console, ThreadPoolExecutor(TABS) as threads:
        for kind, count in (("tasks", size.million), ("runs", size.many), ("letters", size.letters)):
            say(f"console: {count:,} {kind}")
            crowd(server, kind, count)
        console.get("/")
        sent, at_server, at_browser = [], [], []
        for path in PAGES:
            # Wait until the reads for the previous page have stopped.
            time.sleep(size.watched / 9)
            page = threads.submit(console.get, path)
            heard = server.overheard(size.watched / 60)
            at_browser.append(page.result())
            sent.append(len(heard))
            at_server.append(sum(_took(server, line) for line in heard if "EVALSHA_RO" in line))
            say(f"    {path}: {sent[-1]} commands, {at_server[-1]:.2f} ms there, {at_browser[-1]:.0f} ms here")
        say(f"console: {TABS} tabs for {size.watched:g} s")
        end = time.monotonic() + size.watched

        def watch(path: str) -> None:
            while time.monotonic() < end:
                console.get(path)
                time.sleep(min(2.0, size.watched / 10))

        tabs = [threads.submit(watch, path) for path in PAGES[:TABS]]
        watched = len(server.overheard(size.watched)) / size.watched
        for tab in tabs:
            tab.result()
        # A refresh may have started just before the tabs closed.
        time.sleep(min(5.0, size.watched))
        after = len(server.overheard(size.watched / 2))
    return [
        Figure.at_most("a page, commands: the most", "", [max(sent)], 1),
        Figure.shown("a page, at the server: the slowest", "ms", [max(at_server)]),
        Figure.shown("a page, at the browser: the slowest", "ms", [max(at_browser)]),
        Figure.at_most("ten open tabs", "commands/s", [watched], COMMANDS),
        Figure.at_most("after the last one is closed", "commands", [after], 0),
    ]
