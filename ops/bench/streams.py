"""Streamed chunks: their latency, their cost in Redis and their throughput."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from statistics import quantiles
from typing import Any

from ops.bench.figures import Figure
from ops.bench.load import steadily
from ops.bench.process import Server, quiet
from ops.bench.workload_size import Size
from streammesh import Agent, Chunk, Mesh, Task, TaskContext
from streammesh.testing import working

__all__ = ["ROLES", "measure"]

Say = Callable[[Any], None]
Heard = Callable[[], Awaitable[str]]

#: The size of a typical token from a language model.
TOKEN = " word"
#: Seconds between the chunks of a task: longer than an agent's write interval, and about a tenth of that.
APART, CLOSE = 0.025, 0.002
#: The tokens per second of one answer, and the rate of the background tasks that run during the answers.
RATE, BACKGROUND_RATE = 200.0, 1000.0


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure the latency, cost and throughput of chunks, and the connections of many readers."""
    found: dict[str, list[float]] = defaultdict(list)
    for turn in range(size.rounds):
        say(f"streams, round {turn + 1} of {size.rounds}")
        quiet(size.patience)
        with Server() as server:
            server.child("speaker").ready()
            for name, apart, words in (("apart", APART, size.words), ("close", CLOSE, 5 * size.words)):
                found[name].append(quantiles(_report(server, "listener", words=words, apart=apart), n=100)[98])
            answers: dict[str, Any] = {"answers": size.answers, "words": size.words, "rate": RATE}
            given, used = size.answers * size.words, server.cpu
            _report(server, "asker", background=0, **answers)
            found["cpu"].append((server.cpu - used) * 1e6 / given)
            found["bare"].append(_bare(server, 5_000))
            streams = server.client.scan_iter("*:chunks:answer-*", count=1000)
            found["bytes"].append(sum(int(server.client.memory_usage(key, samples=0) or 0) for key in streams) / given)
            both = _report(server, "asker", background=int(BACKGROUND_RATE * size.words / RATE), **answers)
            found["rate"].append(both["chunks"])
            found["tasks"].append(both["tasks"])
            found["links"].append(_report(server, "crowd", readers=size.readers))
        say("    " + ", ".join(f"{name} {values[-1]:,.3g}" for name, values in found.items()))
    return [
        Figure.shown("emit to reader after a pause, p99", "ms", found["apart"]),
        Figure.shown("emit to reader, one every 2 ms, p99", "ms", found["close"]),
        Figure.shown("bare, CPU for an XADD", "us", found["bare"]),
        Figure.shown("the server's CPU for a token", "us", found["cpu"], floor="bare", floors=found["bare"]),
        Figure.at_most("the server's memory for a token", "bytes", found["bytes"], 30),
        Figure.shown(f"chunks during {BACKGROUND_RATE:,g} tasks/s", "/s", found["rate"]),
        Figure.shown("tasks meanwhile", "/s", found["tasks"]),
        Figure.at_most(f"connections of {size.readers:,} readers", "", found["links"], 16),
    ]


def _bare(server: Server, count: int) -> float:
    """Return the Redis CPU time, in microseconds, of one pipelined XADD of a token."""
    used = server.cpu
    with server.client.pipeline(transaction=False) as pipeline:
        for _ in range(count):
            pipeline.xadd("bare", {"chunk": TOKEN})
        pipeline.execute()
    return (server.cpu - used) * 1e6 / count


def _report(server: Server, role: str, **options: Any) -> Any:
    child = server.child(role, **options).ready()
    child.say("go")
    report = child.hear(120.0)
    child.kill()
    return report


async def speak(url: str, say: Say, heard: Heard) -> None:
    """Serve tasks that emit chunks, until standard input is closed."""
    agent = Agent("speaker", slots=500)

    @agent.capability("clock")
    async def clock(ctx: TaskContext, words: int, apart: float) -> None:
        for _ in range(words):
            ctx.emit(time.monotonic_ns())
            await asyncio.sleep(apart)

    @agent.capability("answer")
    async def answer(ctx: TaskContext, words: int, rate: float) -> None:
        began = time.monotonic()
        for number in range(words):
            ctx.emit(TOKEN)
            # Sleep until a fixed time, so that a late chunk does not delay the later chunks.
            await asyncio.sleep(max(0.0, began + (number + 1) / rate - time.monotonic()))

    @agent.capability("noop")
    async def noop() -> None: ...

    async with Mesh.connect(url, patience=None) as mesh, working(mesh, agent):
        say("ready")
        await heard()


async def listen(url: str, say: Say, heard: Heard, *, words: int, apart: float) -> None:
    """Read one stream, and report the ms from the emission of each chunk to its arrival."""
    async with Mesh.connect(url) as mesh:
        say("ready")
        await heard()
        lags = []
        # The first chunks warm up the connections and the script cache.
        task = await mesh.enqueue("clock", words=words + 10, apart=apart)
        async for part in task.stream():
            if isinstance(part, Chunk):
                lags.append((time.monotonic_ns() - part.value) / 1e6)
        say(lags[10:])


async def ask(url: str, say: Say, heard: Heard, *, answers: int, words: int, rate: float, background: int) -> None:
    """Stream ``answers`` concurrent answers of ``words`` chunks at ``rate``, while ``background`` other tasks run.

    Report the chunks per second and the tasks per second.
    """
    async with Mesh.connect(url) as mesh:
        say("ready")
        await heard()

        async def answered() -> float:
            began = time.monotonic()
            ids = [f"answer-{background}-{number}" for number in range(answers)]
            given = await mesh.enqueue_many("answer", [{"words": words, "rate": rate}] * answers, ids=ids)
            await mesh.results([task for task in given if isinstance(task, Task)], timeout=100)
            return answers * words / (time.monotonic() - began)

        async def done() -> float:
            began = time.monotonic()
            await steadily(lambda: mesh.call("noop", timeout=60), background, BACKGROUND_RATE)
            return background / (time.monotonic() - began)

        chunks, tasks = await asyncio.gather(answered(), done() if background else asyncio.sleep(0, 0.0))
        say({"chunks": chunks, "tasks": tasks})


async def crowd(url: str, say: Say, heard: Heard, *, readers: int) -> None:
    """Read one stream with ``readers`` concurrent readers, and report this process's connection count."""
    async with Mesh.connect(url, name="bench-crowd") as mesh:
        say("ready")
        await heard()
        task = await mesh.enqueue("clock", words=40, apart=0.02)
        connections: list[int] = []

        async def read() -> int:
            seen = 0
            async for _ in task.stream():
                seen += 1
                if seen == 20 and not connections:
                    connections.append(0)
                    clients = str(await mesh.store.command("CLIENT", "LIST"))
                    connections[0] = clients.count("name=bench-crowd")
            return seen

        assert set(await asyncio.gather(*(read() for _ in range(readers)))) == {40}, "a reader has missed something"
        say(connections[0])


ROLES: dict[str, Callable[..., Awaitable[None]]] = {"speaker": speak, "listener": listen, "asker": ask, "crowd": crowd}
