"""streammesh alongside ChasquiMQ, ardiq and Celery: no-op throughput, bulk enqueueing and call-to-result latency.

The peers need conflicting versions of redis-py, so each has its own virtual environment. `install` creates them.
"""

from __future__ import annotations

import os
import select
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ops.bench.figures import Figure
from ops.bench.process import Child, Server, quiet
from ops.bench.workload_size import Size

ENVIRONMENTS = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "streammesh-bench"
TIMEOUT = 300.0
#: The number of slots in the latency workload, which is an agent's default.
CALL_SLOTS = 32

THROUGHPUT, ENQUEUE, LATENCY = ("no-op tasks", "/s"), ("bulk enqueue", "/s"), ("call to result, median", "ms")
DEFAULTS = ("no-op tasks, default concurrency", "/s")
#: The number of tasks that may run at a time bounds the rate at a distance. ChasquiMQ's default is 100.
ROUND_TRIP_MS, PEER_SLOTS = 1, 100
#: The rows with a distant Redis, by the number of slots.
DISTANT = {
    slots: (f"no-op tasks, {ROUND_TRIP_MS} ms to Redis, {f'{slots} slots' if slots else 'default concurrency'}", "/s")
    for slots in (0, CALL_SLOTS, PEER_SLOTS)
}
MANY_TYPES = 100
SPREAD, SPREAD_LATENCY = (f"no-op tasks of {MANY_TYPES} types", "/s"), (f"calls of {MANY_TYPES} types, median", "ms")


@dataclass(frozen=True, slots=True)
class Queue:
    """A task queue under test. ``share`` scales down the backlog of a slow one."""

    name: str
    requirement: str
    share: float = 1.0
    #: False if the client polls for results, so that latency would only show the polling interval.
    pushes_results: bool = True
    #: Whether `peer_app.py` can spread the queue's tasks over many types.
    has_types: bool = False
    #: For another commit of streammesh: its name, and the folder with its package.
    commit: str = ""
    folder: str = ""

    @property
    def python(self) -> Path:
        return ENVIRONMENTS / self.name / "bin" / "python" if self.requirement else Path(sys.executable)


OURS = Queue("streammesh", "", has_types=True)
PEERS = (
    Queue("chasquimq", "chasquimq==1.3.0", pushes_results=False),
    Queue("ardiq", "ardiq==1.2.0"),
    Queue("celery", "celery[redis]==5.7.0", share=0.1, has_types=True),
)


def install(python: str, say: Callable[[str], None]) -> None:
    """Create each peer's environment with the interpreter ``python``. A peer that fails to install is left out."""
    for peer in PEERS:
        say(f"peers: installing {peer.requirement} in {ENVIRONMENTS / peer.name}")
        subprocess.run([python, "-m", "venv", "--clear", ENVIRONMENTS / peer.name], check=True)
        pip = [str(peer.python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        if subprocess.run([*pip, peer.requirement, "uvloop", "pydantic"], check=False).returncode:
            shutil.rmtree(ENVIRONMENTS / peer.name)
            say(f"peers: {peer.requirement} could not be installed with {python}; ardiq needs Python 3.12 or newer")


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure streammesh and every installed peer in each round. Each ratio is streammesh divided by the peer."""
    peers = [peer for peer in PEERS if peer.python.exists()]
    if len(peers) < len(PEERS):
        missing = ", ".join(peer.name for peer in PEERS if peer not in peers)
        say(f"peers: not installed: {missing}; run `ops/bench/run peers --install-peers python3.13`")
    if not peers:
        return []
    found: dict[tuple[tuple[str, str], Queue], list[float]] = defaultdict(list)
    queues = [OURS, *peers]
    for turn in range(size.rounds):
        for queue in queues:
            say(f"peers, round {turn + 1} of {size.rounds}: {queue.name}")
            quiet(size.patience)
            for row, value in _round(queue, size):
                found[row, queue].append(value)
        queues.reverse()
    return [
        Figure(*row, tuple(found[row, OURS]), _label(peer), tuple(found[row, peer]))
        for row in (DEFAULTS, *DISTANT.values(), THROUGHPUT, ENQUEUE, LATENCY, SPREAD, SPREAD_LATENCY)
        for peer in peers
        if found[row, peer]
    ]


def _label(peer: Queue) -> str:
    if peer.commit:
        return peer.commit
    python = subprocess.check_output([peer.python, "--version"], text=True).strip()
    return f"{peer.name} {peer.requirement.partition('==')[2]} on {python}"


def _round(queue: Queue, size: Size) -> Iterator[tuple[tuple[str, str], float]]:
    count = int(size.drain * queue.share)
    yield DEFAULTS, _drain(queue, count, 0)
    for slots, row in DISTANT.items():
        yield row, _drain(queue, count // 2, slots, ROUND_TRIP_MS)
    for types in (1, MANY_TYPES) if queue.has_types else (1,):
        start = partial(_process, queue, types)
        with Server() as server:
            with start("enqueue", server, count, size.slots) as figure:
                rate = figure()
            if types == 1:
                yield ENQUEUE, rate
            with start("work", server, count, size.slots) as figure:
                yield THROUGHPUT if types == 1 else SPREAD, figure()
        if queue.pushes_results:
            yield LATENCY if types == 1 else SPREAD_LATENCY, _latency(queue, types, size)


def _drain(queue: Queue, count: int, slots: int, round_trip_ms: float = 0) -> float:
    """Return the rate at which one worker handles a backlog."""
    with Server() as server, ExitStack() as stack:
        with _process(queue, 1, "enqueue", server, count, slots) as figure:
            figure()
        url = ""
        if round_trip_ms:
            command = [sys.executable, "-P", str(Path(__file__).with_name("latency_proxy.py"))]
            proxy = Child("proxy", server.url, {"round_trip_ms": round_trip_ms}, command=command)
            stack.callback(proxy.kill)
            url = proxy.hear(TIMEOUT)
        with _process(queue, 1, "work", server, count, slots, url) as figure:
            return figure()


def _latency(queue: Queue, types: int, size: Size) -> float:
    with (
        Server() as server,
        _process(queue, types, "work", server, 0, CALL_SLOTS),
        _process(queue, types, "call", server, size.calls, CALL_SLOTS) as figure,
    ):
        return figure()


@contextmanager
def _process(
    queue: Queue, types: int, role: str, server: Server, count: int, slots: int, url: str = ""
) -> Iterator[Callable[[], float]]:
    """Run one role of `peer_app.py`, and yield a function that waits for its figure. ``url`` may name a proxy."""
    script, url = Path(__file__).with_name("peer_app.py"), url or server.url
    command = [str(part) for part in (queue.python, "-P", script, queue.name, role, url, count, slots, types)]
    # Celery exits if it runs as root without this variable.
    env = os.environ | {"C_FORCE_ROOT": "1", "PYTHONWARNINGS": "ignore"}
    env |= {"PYTHONPATH": queue.folder} if queue.folder else {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=server.folder, env=env) as process:

        def figure() -> float:
            assert process.stdout
            if not (select.select([process.stdout], [], [], TIMEOUT)[0] and (line := process.stdout.readline())):
                raise RuntimeError(f"{queue.name} reported no figure for {role}; ChasquiMQ needs Redis 8.6 or newer")
            return float(line)

        try:
            yield figure
        finally:
            process.kill()
