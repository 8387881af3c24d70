"""The same no-op workloads on streammesh and on other task queues.

`ops.bench.peers` runs this file as ``peer_app.py QUEUE ROLE URL COUNT SLOTS TYPES``, in each queue's own virtual
environment. It therefore imports nothing from `ops`. Every queue stores its results. On streammesh and Celery, the
tasks are spread evenly over TYPES task types. If SLOTS is 0, the queue keeps its default. Each role prints one number:

- ``enqueue``: tasks per second, through the queue's bulk call if it has one
- ``work``: tasks per second, from the first handler call to number COUNT; the worker then keeps running
- ``call``: the median time from a call to its result, in ms
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Awaitable, Callable
from importlib import import_module
from statistics import median
from typing import Any

WARM_UP = 50


class Workload:
    """The payloads, handler and clocks that all queues share."""

    def __init__(self, url: str, count: int, slots: int, types: int) -> None:
        self.url = url
        self.count = count
        self.slots = slots
        self.names = [f"noop-{number}" for number in range(types)]
        self._handled = 0
        self._first_at = 0.0

    def slots_as(self, option: str) -> dict[str, Any]:
        return {option: self.slots} if self.slots else {}

    def name_for(self, text: str) -> str:
        return self.names[int(text) % len(self.names)]

    def handle(self, text: str) -> str:
        self._handled += 1
        if self._handled == 1:
            self._first_at = time.perf_counter()
        elif self._handled == self.count:
            _report(self.count / (time.perf_counter() - self._first_at))
        return text

    async def time_enqueue(self, send: Callable[[list[str]], Awaitable[object]]) -> None:
        texts = [f"{n:012}" for n in range(self.count)]
        await send(texts[:WARM_UP])
        started = time.perf_counter()
        await send(texts)
        _report(self.count / (time.perf_counter() - started))

    async def time_calls(self, call: Callable[[str], Awaitable[object]]) -> None:
        took = []
        for n in range(WARM_UP + self.count):
            text, started = f"{n:012}", time.perf_counter()
            if (result := await call(text)) != text:
                raise RuntimeError(f"the call returned {result!r} instead of {text!r}")
            took.append((time.perf_counter() - started) * 1000)
        _report(median(took[WARM_UP:]))


def _report(value: float) -> None:
    # Celery redirects sys.stdout to its log.
    print(value, file=sys.__stdout__, flush=True)


async def streammesh(role: str, load: Workload) -> None:
    from streammesh import Agent, Mesh

    agent = Agent("bench", **load.slots_as("slots"))

    async def noop(n: str) -> str:
        return load.handle(n)

    for name in load.names:
        agent.capability(name)(noop)

    async def send(texts: list[str]) -> None:
        for first, name in enumerate(load.names):
            await mesh.enqueue_many(name, [{"n": n} for n in texts[first :: len(load.names)]])

    async with Mesh.connect(load.url) as mesh:
        if role == "enqueue":
            await load.time_enqueue(send)
        elif role == "call":
            await load.time_calls(lambda text: mesh.call(load.name_for(text), n=text))
        else:
            await agent.serve(mesh)


async def chasquimq(role: str, load: Workload) -> None:
    package: Any = import_module("chasquimq")

    async def noop(job: Any) -> str:
        return load.handle(job.data["n"])

    if role == "enqueue":
        async with package.Queue("bench", redis_url=load.url) as queue:
            await load.time_enqueue(lambda texts: queue.add_bulk([{"name": "noop", "data": {"n": n}} for n in texts]))
    else:
        slots = load.slots_as("concurrency")
        await package.Worker("bench", noop, redis_url=load.url, store_results=True, **slots).run()


async def ardiq(role: str, load: Workload) -> None:
    package: Any = import_module("ardiq")
    app = package.Ardiq(redis_url=load.url, queue_name="bench", **load.slots_as("concurrency"))

    async def noop(n: str) -> str:
        return load.handle(n)

    task = app.task()(noop)

    async def call(text: str) -> object:
        return (await (await task.enqueue(text)).result(timeout=60)).value

    if role == "enqueue":
        await load.time_enqueue(lambda texts: app.enqueue_many([task.prepare(n) for n in texts]))
    elif role == "call":
        await load.time_calls(call)
    else:
        await app.run()


async def celery(role: str, load: Workload) -> None:
    package: Any = import_module("celery")
    app = package.Celery("bench", broker=load.url, backend=load.url)

    def noop(n: str) -> str:
        return load.handle(n)

    tasks = {name: app.task(name=name)(noop) for name in load.names}

    async def send(texts: list[str]) -> None:
        for text in texts:
            tasks[load.name_for(text)].delay(text)

    async def call(text: str) -> object:
        return tasks[load.name_for(text)].delay(text).get(timeout=60)

    if role == "enqueue":
        await load.time_enqueue(send)
    elif role == "call":
        await load.time_calls(call)
    else:
        # One process, like the other workers.
        prefetch = [f"--prefetch-multiplier={load.slots}"] if load.slots else []
        app.worker_main(["--quiet", "worker", "--pool=solo", *prefetch, "--loglevel=ERROR"])


if __name__ == "__main__":
    import uvloop

    logging.disable(logging.WARNING)
    name, role, url, count, slots, types = sys.argv[1:]
    queues = {queue.__name__: queue for queue in (streammesh, chasquimq, ardiq, celery)}
    uvloop.run(queues[name](role, Workload(url, int(count), int(slots), int(types))))
