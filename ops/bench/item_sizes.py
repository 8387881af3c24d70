"""The Redis memory of one task or run: what the allocator frees when its keys are deleted.

Each payload, input and result is a different order of about the given size. A run returns its last step's result.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
import uuid
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any, NamedTuple

from ops.bench.process import Server
from streammesh import Agent, Mesh, Run
from streammesh.inspection.memory_usage import read_usage
from streammesh.inspection.server_memory import read_server_memory
from streammesh.runs.packing.switch import turn_on
from streammesh.testing import MeshClock, working

#: Row of the sizing table -> how to add one item, and its kind in `doctor`.
ITEMS: dict[str, tuple[Callable[[Mesh, dict[str, Any]], Awaitable[Any]], str]] = {
    "a queued task": (lambda mesh, input: mesh.enqueue("unserved", input), "waiting"),
    "a finished task": (lambda mesh, input: mesh.enqueue("price", input), "tasks"),
    "a finished task with a header": (lambda mesh, input: mesh.enqueue("price", input, headers={"to": "ada"}), "tasks"),
    "a dead task with its letter": (lambda mesh, input: mesh.enqueue("fail", input), "dead"),
    "a parked run": (lambda mesh, input: mesh.start("parked", input), "open"),
    "a run of 10 local steps": (lambda mesh, input: mesh.start("steps", input), "runs"),
    "a run of 10 tasks, without them": (lambda mesh, input: mesh.start("calls", input), "runs"),
}
#: The keys that grow with the number of items. The others are bounded.
_GROWING = re.compile(r"\{mesh\}:(task:|tasks:unserved|dead:|run:|journal:|large:|started:~(?!archive|storage))")
#: MEMORY USAGE omits some bytes. The ballast keeps the tables of keys from shrinking, and Redis 8 counts Lua's memory.
_BALLAST = "for n = ARGV[1], ARGV[1] + 4999 do redis.call('SET', 'ballast ' .. n % 20000, 1, 'EX', 9999) end"
_FREE = """
local function used()
  for _ = 1, 4 do collectgarbage() end
  return tonumber(string.match(redis.call('INFO', 'memory'), 'used_memory:(%d+)'))
end
redis.call('DEL', 'no such key') used() used()
local before = used()
for _, key in ipairs(KEYS) do redis.call('DEL', key) end
return before - used()
"""
#: A key's share of the tables of keys and expiry times.
_TABLE_BYTES = 24


class ItemSize(NamedTuple):
    """The measured bytes, and those that `doctor` expected while the item was new."""

    measured: float
    estimated: float


@cache
def _prose() -> list[str]:
    return [word for word in " ".join(topics.values()).split() if word.isascii() and word.rstrip(".,").isalpha()]


def order_of(size: int, seed: object) -> dict[str, Any]:
    """Return ``size`` bytes of random IDs, numbers and prose, ±25 %, which evens out the allocator's size classes."""
    dice = random.Random(str(seed))

    def words(count: int) -> str:
        return " ".join(_prose()[(at := dice.randrange(len(_prose()) - count)) : at + count])

    def head() -> dict[str, Any]:
        at = "2026-{:02}-{:02}T{:02}:{:02}:{:02}Z".format(*(dice.randint(1, most) for most in (12, 28, 23, 59, 59)))
        id, status = str(uuid.UUID(int=dice.getrandbits(128))), dice.choice(["open", "paid", "shipped"])
        return {"id": id, "created_at": at, "status": status, "amount": dice.randrange(10**5)}

    order, wanted = {**head(), "lines": [], "note": ""}, int(size * dice.uniform(0.75, 1.25))
    while (left := wanted - len(json.dumps(order, separators=(",", ":")))) > 320:
        line = {"sku": f"SKU-{dice.randrange(10**6):06}", "currency": "EUR", "taxable": dice.random() < 0.8}
        order["lines"].append(head() | line | {"description": words(12)})
    return order | {"note": words(100)[: max(0, left)]}


def shop(size: int, retention: float = 7 * 86400) -> Agent:
    agent = Agent("shop")

    @agent.capability("price", retention=retention)
    async def price(order: Any) -> Any:
        return order_of(size, order)

    @agent.capability("fail")
    async def fail(order: Any) -> None:
        raise ValueError("the address has no domain")

    async def price_order(id: str) -> Any:
        return order_of(size, id)

    @agent.workflow("steps", retention=retention)
    async def steps(run: Run, order: Any) -> Any:
        for _ in range(10):
            order = await run.step(price_order, order["id"])
        return order

    @agent.workflow("calls", retention=retention)
    async def calls(run: Run, order: Any) -> Any:
        for _ in range(10):
            order = await run.call("price", order=order)
        return order

    @agent.workflow("parked")
    async def parked(run: Run, order: Any) -> None:
        await run.signal("go")

    return agent


async def item_size(
    item: str, size: int, count: int, *, packed: bool = False, storage: bool = False, listpack: int = 64
) -> ItemSize:
    """Measure ``count`` items on a new server, whose `hash-max-listpack-value` is ``listpack``."""
    submit, kind = ITEMS[item]
    with Server() as server:
        # The sorted sets of a real mesh are too large for the compact encoding.
        settings = "zset-max-listpack-entries 0 lazyfree-lazy-user-del no appendonly no hash-max-listpack-value"
        async with Mesh.connect(server.url, storage=Path(server.folder).as_uri() if storage else None) as mesh:
            await mesh.store.command("CONFIG", "SET", *settings.split(), listpack)
            async with working(mesh, shop(size)):
                await asyncio.gather(*(submit(mesh, {"order": order_of(size, n)}) for n in range(count)))
                await _wait_until_idle(mesh)
            usages, _ = await read_usage(mesh.store, mesh.keys, await read_server_memory(mesh.store, mesh.keys))
            (usage,) = (usage for usage in usages if usage.kind == kind)
            if packed:
                await (await MeshClock.take(mesh)).jump(hours=2)
                await turn_on(mesh.store, mesh.keys)
            keys = [*filter(_GROWING.match, await mesh.store.command("KEYS", "*"))]
            keys = [key for key in keys if kind != "runs" or not key.startswith(mesh.keys.prefix() + "task:")]
            # One script for all keys would outlast the client's timeout on a busy machine.
            for first in range(0, 60_000, 5_000):
                await mesh.store.command("EVAL", _BALLAST, 0, first)
            freed = await mesh.store.command("EVAL", _FREE, len(keys), *keys) + _TABLE_BYTES * len(keys)
    return ItemSize(freed / count, usage.size - (usage.saving if packed else 0))


async def _wait_until_idle(mesh: Mesh) -> None:
    """Waiting for the results would add this client to the records."""
    async with asyncio.timeout(300):
        while True:
            runs, capabilities = await mesh.runlist.numbers(), await mesh.status.capabilities()
            busy = any(runs.active.values()) or any(one.agents * (one.waiting + one.running) for one in capabilities)
            if not busy and not await mesh.store.command("EXISTS", mesh.keys.archive_queue()):
                return
            await asyncio.sleep(0.1)
