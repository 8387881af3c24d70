"""An application that every release can run. One release starts its work, and a later one finishes it.

The recorded meshes hold journals of these workflows. Add new workflows freely, but do not change the existing ones.
"""

from __future__ import annotations

import asyncio
from typing import Any

from streammesh import Agent, Run, TaskContext


def shout(text: str) -> str:
    return text.upper()


async def release_seat(run: Run, seat: str) -> None:
    await run.call("echo", value=f"released {seat}")


def make_agent(name: str, *, stalled: bool = False, slots: int = 64) -> Agent:
    """A ``stalled`` agent never finishes `slow` work and does not offer `later`, so it leaves work in every state."""
    agent = Agent(name, slots=slots, gossip=False)

    async def stall() -> None:
        if stalled:
            await asyncio.Event().wait()

    @agent.capability("echo")
    async def echo(value: Any) -> Any:
        return value

    @agent.capability("slow")
    async def slow(value: Any) -> Any:
        await stall()
        return value

    @agent.capability("broken")
    async def broken() -> None:
        raise ValueError("out of stock")

    @agent.capability("repaired")
    async def repaired(value: Any) -> Any:
        if stalled:
            raise ValueError("not repaired yet")
        return value

    @agent.capability("spawn")
    async def spawn(ctx: TaskContext) -> str:
        return (await ctx.mesh.enqueue("echo", value="spawned", id="spawned")).id

    if not stalled:

        @agent.capability("later")
        async def later(value: int) -> int:
            return value * 2

    @agent.votes()
    async def prefer_tea(ballot: Any) -> str:
        return "tea"

    @agent.votes("undecided")
    async def hesitate(ballot: Any) -> str:
        if name.endswith("-b"):
            await stall()
        return "tea"

    @agent.workflow("parked")
    async def parked(run: Run, value: int) -> int:
        first = await run.call("echo", value=value)
        return int(first + await run.call("later", value=await run.signal("go")))

    @agent.workflow("parked", version=2)
    async def parked_v2(run: Run) -> str:
        return f"v2 {await run.signal('go')}"

    @agent.workflow("steps")
    async def steps(run: Run) -> list[Any]:
        # Random values and error texts go into payloads, so a replay that computes other ones gets stuck.
        await run.call("echo", value=[str(run.uuid()), run.random().random(), run.now().isoformat()])
        try:
            await run.call("broken")
        except Exception as error:
            await run.call("echo", value=f"{type(error).__name__}: {error}")
        found = [await run.step(shout, "a"), await run.step(shout, "b", at_most_once=True), run.patched("added")]
        found.append(len(await run.step(lambda: "x" * 17_000)))
        found.append(len(await run.call("echo", value="y" * 300)))
        found += await run.redis(("INCRBY", run.key(run.id), 5))
        run.set_status(stage="waiting")
        await run.signal("go")
        return found + await run.redis(("INCRBY", run.key(run.id), 1))

    @agent.workflow("concurrent")
    async def concurrent(run: Run) -> list[Any]:
        found = await run.map("echo", [{"value": n} for n in range(3)], limit=2)
        found += await asyncio.gather(run.call("echo", value=3), run.step(shout, "c"))
        async with asyncio.TaskGroup() as group:
            grouped = group.create_task(run.call("echo", value=4))
        found += [grouped.result(), await asyncio.wait_for(run.call("echo", value=5), 600)]
        for finished in asyncio.as_completed([run.call("echo", value=n) for n in (6, 7)]):
            await run.call("echo", value=await finished)
        done, _ = await asyncio.wait([asyncio.ensure_future(run.call("echo", value=n)) for n in (8, 9)])
        for task in done:
            await run.call("echo", value=task.result())
        try:
            await run.signal("never", timeout=0.01)
        except TimeoutError:
            found.append("timeout")
        await run.signal("go")
        return found

    @agent.workflow("addressed")
    async def addressed(run: Run, to: str) -> list[Any]:
        return [await run.call("echo", value="first", to=to), await run.call("slow", value="second", to=to)]

    @agent.workflow("decisions")
    async def decisions(run: Run) -> list[Any]:
        winner = (await run.vote("Which drink?", ["tea", "coffee"])).winner
        return [winner, await run.auction("echo", value="won"), await run.auction("slow", value="resumed")]

    @agent.workflow("saga")
    async def saga(run: Run) -> str:
        try:
            async with run.saga() as undos:
                undos.undo(release_seat, run, "4a")
                undos.undo(run.call, "slow", value="refunded")
                undos.undo(release_seat, run, "4b")
                await run.call("broken")
        except Exception as error:
            return f"undone after {error}"
        return "not undone"

    @agent.workflow("failed-undo")
    async def failed_undo(run: Run) -> str:
        try:
            async with run.saga() as undos:
                undos.undo(release_seat, run, "5a")
                undos.undo(run.call, "broken")
                raise KeyError("seat")
        except Exception:
            await run.call("echo", value="reported")
        await run.signal("go")
        return "reported"

    @agent.workflow("child")
    async def child(run: Run, value: int) -> int:
        return int(await run.call("later" if value > 1 else "echo", value=value))

    @agent.workflow("parent")
    async def parent(run: Run) -> list[int]:
        found = [await run.child("child", value=1), await run.child("child", id="named", value=2)]
        return [*found, await run.child("child", id="named", value=2)]

    @agent.workflow("parked-parent")
    async def parked_parent(run: Run) -> list[int]:
        first = await run.child("child", value=1)
        await run.signal("go")
        return [first, await run.child("child", value=2)]

    @agent.workflow("sleeper")
    async def sleeper(run: Run) -> str:
        await run.sleep(3600)
        return "awake"

    @agent.workflow("busy")
    async def busy(run: Run) -> str:
        await run.call("echo", value="before")
        await run.step(stall)
        return "finished"

    @agent.workflow("again")
    async def again(run: Run, turn: int = 0) -> int:
        await run.call("echo", value=[turn, str(run.uuid())])
        if turn == 1:
            await run.signal("go")
        if turn < 2:
            run.continue_as_new(turn=turn + 1)
        return turn

    @agent.workflow("failing")
    async def failing(run: Run) -> None:
        await run.call("broken")

    return agent
