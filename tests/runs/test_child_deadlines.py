"""A child's deadline counts from its parent's call, and again when a retry of the parent repeats that call."""

from __future__ import annotations

from datetime import timedelta

import pytest

from streammesh import Agent, Run
from streammesh.errors import InvalidPayload, RunFailed
from streammesh.testing import run_until_idle

pytestmark = pytest.mark.sharded


def fleet(settings: dict) -> Agent:
    agent = Agent("fleet")

    async def check() -> None:
        if settings.get("outage"):
            raise OSError("down")

    @agent.workflow("deploy")
    async def deploy(run: Run, image: str) -> str:
        await run.step(check)
        return await run.signal("booted")

    @agent.workflow("rollout")
    async def rollout(run: Run) -> str:
        deadline = run.now() + timedelta(hours=1) if settings.get("absolute") else settings["deadline"]
        return await run.child(deploy.with_options(id="a", deadline=deadline), settings.get("image", "v1"))

    return agent


async def state(mesh, agent, clock, minutes) -> str:
    await run_until_idle(mesh, agent)
    await clock.jump(minutes=minutes)
    await run_until_idle(mesh, agent)
    return (await mesh.run("r:a").head()).state


@pytest.mark.parametrize("absolute", [False, True])
async def test_the_deadline_cancels_the_child_and_fails_a_parent_that_does_not_catch_it(mesh, mesh_clock, absolute):
    agent, run = fleet({"deadline": 3600, "absolute": absolute}), await mesh.start("rollout", id="r")
    assert [await state(mesh, agent, mesh_clock, minutes) for minutes in (50, 20)] == ["parked", "cancelled"]
    with pytest.raises(RunFailed, match="TaskCancelled: cancelled by its deadline"):
        await run.result(30)


@pytest.mark.parametrize("image", ["v1", "v2"])
@pytest.mark.parametrize(("first_end", "waited"), [("failed", 50), ("failed", 70), ("cancelled", 70)])
async def test_a_retry_gives_the_child_its_whole_time_again(mesh, mesh_clock, first_end, waited, image):
    settings = {"deadline": 3600, "outage": first_end == "failed"}
    agent, run = fleet(settings), await mesh.start("rollout", id="r")
    assert await state(mesh, agent, mesh_clock, waited) == first_end
    settings |= {"outage": False, "image": image}
    await run.retry()
    assert [await state(mesh, agent, mesh_clock, minutes) for minutes in (50, 20)] == ["parked", "cancelled"]


async def test_a_retry_after_the_deadline_was_removed_from_the_code_has_none(mesh, mesh_clock):
    settings = {"deadline": 3600, "outage": True}
    agent, run = fleet(settings), await mesh.start("rollout", id="r")
    assert await state(mesh, agent, mesh_clock, 1) == "failed"
    settings |= {"outage": False, "deadline": None}
    await run.retry()
    assert await state(mesh, agent, mesh_clock, 600) == "parked"
    await mesh.run("r:a").signal("booted", "up")
    await run_until_idle(mesh, agent)
    assert await run.result(30) == "up"


async def test_deadline_is_an_option_next_to_a_mapping_and_an_input_among_keywords(mesh):
    agent = Agent("fleet")

    @agent.workflow("echo")
    async def echo(run: Run, deadline: str = "") -> str:
        return deadline

    @agent.workflow("parent")
    async def parent(run: Run) -> list:
        with pytest.raises(InvalidPayload, match="deadline"):
            await run.child("echo", {}, deadline="May")
        ids = [
            await run.start_child("echo", deadline="May", id="field"),
            await run.start_child("echo", {}, deadline=3600, id="option"),
        ]
        return [await run.child("echo", deadline="June"), await run.child(echo, deadline="July"), *ids]

    run = await mesh.start(parent.with_options(id="p"))
    await run_until_idle(mesh, agent)
    assert await run.result(30) == ["June", "July", "p:field", "p:option"]
    assert [await mesh.run(id).result(30) for id in ("p:field", "p:option")] == ["May", ""]
    assert "deadline" in (await mesh.run("p:option").head()).fields
