"""Limited workflows that stay open until a test ends them."""

from __future__ import annotations

import asyncio
from typing import Any

from streammesh import Agent, Mesh, Run, RunHandle
from tests.support.eventually import eventually


class Chats:
    """An agent whose workflows `turn` and `note` share the limits. ``begun`` has the names of the runs that began."""

    def __init__(self, *, total: int | None = None, per_key: int | None = 1) -> None:
        self.agent, self.begun, self.broken = Agent("chats", grace=2.0), list[str](), True
        if total:
            self.agent.limit("all", concurrency=total)
        if per_key:
            self.agent.limit("chat", concurrency=per_key, each="key")

        async def check() -> None:
            if self.broken:
                raise ValueError("not today")

        async def turn(run: Run, name: str) -> str:
            if name not in self.begun:
                self.begun.append(name)
            order = await run.signal("end")
            if order == "fail":
                await run.step(check)
            elif order == "again":
                run.continue_as_new(name=f"{name} again")
            elif order == "sleep":
                await asyncio.sleep(0.01)
            return name

        for workflow in ("turn", "note"):
            self.agent.workflow(workflow, limits=list(self.agent.limits))(turn)

    async def have_begun(self, *names: str) -> None:
        await eventually(lambda: len(self.begun) >= len(names), what=f"{names} have begun")
        assert sorted(self.begun) == sorted(names)


async def start(mesh: Mesh, *names: str, workflow: str = "turn", **options: Any) -> list[RunHandle[Any]]:
    """Start a run for each name. Its key is the first letter, so `a1` has the key `a` and the ID `a:a1`."""
    return [await mesh.start(workflow, {"name": n}, key=n[0], id=f"{n[0]}:{n}", **options) for n in names]


async def end(*runs: RunHandle[Any]) -> None:
    for run in runs:
        await run.signal("end")
    for run in runs:
        await run.result(30)


async def waits_for(*runs: RunHandle[Any]) -> list[str | None]:
    return [(await run.head()).fields.get("waits_for") for run in runs]


async def lines_left(mesh: Mesh) -> list[str]:
    """Return the keys that exist only while a run is in a line."""
    found = []
    for shard in range(mesh.keys.shards):
        cursor = "0"
        while True:
            pattern = mesh.keys.started("~limit:*", shard)
            cursor, keys = await mesh.store.command("SCAN", cursor, "MATCH", pattern, "COUNT", 1000)
            found += [key for key in keys if not key.endswith((":state", ":workflows"))]
            if cursor == "0":
                break
    return found
