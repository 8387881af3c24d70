"""A workflow's types change while its runs wait. A value that was once accepted never fails the run."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import MeshError, NonDeterminism
from streammesh.runs.replay import replay, replay_every_prefix
from streammesh.runs.workflow import Workflow
from tests.support.eventually import eventually
from tests.support.library import waits_for

pytestmark = pytest.mark.anyio


@dataclass
class Old:
    name: str


@dataclass
class New:
    name: str
    country: str


@dataclass
class Mended:
    name: str
    country: str = "?"


def shop(customer: Any, name: str = "shop") -> Agent:
    """An agent whose workflows read a customer, which they declare as ``customer``, in each way, and then wait."""
    agent = Agent(name)

    def load() -> Any:
        return customer("Ada") if customer is not New else New("Ada", "UK")

    async def find() -> Any:
        return load()

    load.__annotations__["return"] = find.__annotations__["return"] = customer
    asked: Any = agent.capability("find")(find)

    @agent.workflow("read")
    async def read(run: Run, how: str) -> str:
        try:
            match how:
                case "step":
                    found = await run.step(load)
                case "call":
                    found = await run.call(asked)
                case "map":
                    found = (await run.map(asked, [{}]))[0]
                case "signal":
                    found = await run.signal("customer", as_type=customer)
                case _:
                    found = await run.ask("Who?", schema=customer)
        except MeshError as error:
            return f"the way of a failure: {error}"
        await run.signal("go")
        return f"hello {found.name}"

    async def kept(run: Run, who: Any) -> str:
        await run.signal("go")
        return f"hello {who.name}"

    kept.__annotations__["who"] = customer
    agent.workflow("kept")(kept)
    return agent


async def until(run: Any, state: str) -> None:
    async def there() -> bool:
        return str((await run.head()).state) == state

    await eventually(there, timeout=20)


async def test_value_that_no_longer_validates_makes_the_run_stuck_until_fixed(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        old = shop(Old)
        working = asyncio.create_task(old.serve(mesh))
        runs = [await mesh.start("read", how=how) for how in ("step", "call", "map", "signal", "ask")]
        runs.append(await mesh.start("kept", {"who": {"name": "Ada"}}))
        await runs[3].signal("customer", {"name": "Ada"})
        await until(runs[4], "parked")
        (question,) = await mesh.inbox.questions()
        await mesh.inbox.answer(question.id, {"name": "Ada"})
        await asyncio.gather(*(waits_for(run, "go") for run in runs))
        old.stop()
        await working
        for agent, state in ((shop(New), "stuck"), (shop(Mended), "succeeded")):
            working = asyncio.create_task(agent.serve(mesh))
            for run in runs:
                await (run.signal("go") if state == "stuck" else run.resume())
            await asyncio.gather(*(until(run, state) for run in runs))
            if state == "stuck":
                for run in runs:
                    why = (await run.head()).fields["error"]
                    assert "is missing country" in why
                    assert "give new fields and parameters a default" in why
            agent.stop()
            await working
        assert {await run.result(30) for run in runs} == {"hello Ada"}


async def test_step_result_that_failed_type_validation_raises_the_same_error_in_every_replay(
    url: str, namespace: str
) -> None:
    agent = Agent("lying")

    def lies() -> New:
        return {"name": "Ada"}  # type: ignore[return-value]

    @agent.capability("tells")
    async def tells() -> New:
        return lies()

    @agent.workflow("believes")
    async def believes(run: Run) -> list[str]:
        said = []
        for ask in (lambda: run.step(lies), lambda: run.call(tells), lambda: run.signal("s", as_type=New)):
            try:
                await ask()
            except MeshError as error:
                said.append(str(error))
        await run.signal("go")
        return said

    async def refused() -> bool:
        return [record["what"] for record in await run.history()].count("patched") == 3

    async with Mesh.connect(url, namespace=namespace) as mesh:
        working = asyncio.create_task(agent.serve(mesh))
        run = await mesh.start("believes")
        await waits_for(run, "s")
        # This one is left out, in each replay, too.
        await run.signal("s", {"name": "Ada"})
        await eventually(refused)
        await waits_for(run, "s")
        await run.signal("s", {"name": "Ada", "country": "UK"})
        await run.signal("go")
        said = await run.result(10)
        assert len(said) == 2
        assert all("is missing country" in one for one in said)
        journal = await run.history()
        agent.stop()
        await working
    workflow = Workflow.make("believes", 1, believes)
    assert replay_every_prefix(workflow, journal).remark == ""
    # A parked run, as an older agent would have left it.
    unmarked = [record for record in journal if record["what"] != "patched"]
    with pytest.raises(NonDeterminism, match="accepted now fails validation: the result of step 'lies'"):
        replay(workflow, unmarked[:2])
