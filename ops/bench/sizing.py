"""Redis memory for each kind of record, and how close the projection of `streammesh doctor` is to a steady state."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from statistics import fmean

from ops.bench.figures import Figure
from ops.bench.item_sizes import ITEMS, item_size, order_of, shop
from ops.bench.process import Server
from ops.bench.workload_size import Size
from streammesh import Mesh
from streammesh.inspection.memory_forecast import Forecast
from streammesh.inspection.memory_usage import read_usage
from streammesh.inspection.server_memory import read_server_memory
from streammesh.testing import working

__all__ = ["measure"]

Submit = Callable[[Mesh], Awaitable[object]]

#: Size of a value -> the most that a run of local steps may keep of its memory: packed, and in the archive.
KEPT_SHARES = {200: (0.55, 0.25), 2000: (0.45, 0.15)}
#: Load -> how to add one item, and the items per second.
LOADS: dict[str, tuple[Submit, float]] = {
    "tasks": (lambda mesh: mesh.enqueue("price", order=order_of(200, time.time())), 100),
    "runs": (lambda mesh: mesh.start("calls", order=order_of(200, time.time())), 10),
}


def measure(size: Size, say: Callable[[str], None]) -> list[Figure]:
    """Measure the sizing table, then compare the projection before any record has expired with the later memory."""
    logging.getLogger("streammesh").setLevel(logging.CRITICAL)  # the dead letters are intended
    figures = []
    for item in ITEMS:
        say(f"sizing: {item}")
        for value in KEPT_SHARES:
            figures += asyncio.run(_rows(item, value, size.sized))

    async def loads() -> list[tuple[float, float, float]]:
        return await asyncio.gather(*(_steady(*load, size.projected) for load in LOADS.values()))

    say(f"sizing: steady loads with a retention of {size.projected:g} s")
    for name, (early, projected, steady) in zip(LOADS, asyncio.run(loads()), strict=True):
        figures += [
            Figure.shown(f"{name}: memory at the time of the projection", "MiB", [early / 2**20]),
            Figure.shown(f"{name}: projected need", "MiB", [projected / 2**20]),
            Figure.shown(f"{name}: steady state", "MiB", [steady / 2**20]),
            Figure.at_most(f"{name}: error of the projection", "%", [abs(projected / steady - 1) * 100], 25),
        ]
    return figures


async def _rows(item: str, value: int, count: int) -> list[Figure]:
    """A new item with the default settings is stored as release 0.5 kept it, so it is the floor of the other forms."""
    name, is_run = f"{item}, values of {value} B", ITEMS[item][1] == "runs"
    sized = partial(item_size, item, value, count // 3 if is_run else count)
    forms = {"new": await sized(), "listpack 1024": await sized(listpack=1024)}
    targets = {"listpack 1024": 0.65} if (item, value) == ("a finished task", 200) else {}
    if is_run:
        forms["packed"] = await sized(packed=True)
        forms["archived, listpack 1024"] = await sized(packed=True, storage=True, listpack=1024)
        targets = dict(zip([*forms][2:], KEPT_SHARES[value], strict=True))
    rows = [
        Figure.against(f"{name}: {form}", "bytes", [one.measured], "new", [forms["new"].measured], most=targets[form])
        if form in targets
        else Figure.shown(f"{name}: {form}", "bytes", [one.measured])
        for form, one in forms.items()
    ]
    error = max(abs(one.estimated / one.measured - 1) for one in forms.values())
    return [*rows, Figure.at_most(f"{name}: doctor's largest error", "%", [error * 100], 25)]


@asynccontextmanager
async def _site(retention: float) -> AsyncIterator[Mesh]:
    with Server() as server:
        async with Mesh.connect(server.url) as mesh, working(mesh, shop(200, retention)):
            yield mesh


async def _forecast(mesh: Mesh) -> tuple[int, Forecast]:
    servers = await read_server_memory(mesh.store, mesh.keys)
    usages, _ = await read_usage(mesh.store, mesh.keys, servers)
    used = servers[0].used or 0
    return used, Forecast.of(used, usages)


async def _steady(submit: Submit, rate: float, retention: float) -> tuple[float, float, float]:
    """Return the memory and the projected need after 40 % of the retention, and the mean memory after its end."""

    async def load(mesh: Mesh) -> None:
        began, sent = time.monotonic(), 0
        while True:
            due = int((time.monotonic() - began) * rate) - sent
            await asyncio.gather(asyncio.sleep(0.1), *(submit(mesh) for _ in range(due)))
            sent += due

    async with _site(retention) as mesh, asyncio.TaskGroup() as group:
        loading = group.create_task(load(mesh))
        await asyncio.sleep(0.4 * retention)
        early, forecast = await _forecast(mesh)
        await asyncio.sleep(0.65 * retention)
        steady = []
        for _ in range(10):
            steady.append((await read_server_memory(mesh.store, mesh.keys))[0].used or 0)
            await asyncio.sleep(0.01 * retention)
        loading.cancel()
    return early, forecast.need, fmean(steady)
