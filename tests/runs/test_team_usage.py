"""``usage(children=True)`` equals the bill of a whole team, or says what it lacks."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Ballot, Mesh, Run, TeamUsage, TokenUsage
from streammesh.client.storage_url import open_storage
from streammesh.testing import run_until_idle
from tests.support.archived_runs import move_to_archive
from tests.support.billed_models import pydantic_response

pytestmark = pytest.mark.sharded


class Team:
    """The roles ``legal`` and ``risk`` are workflows, and ``clerk`` is not. Each of their runs makes one request."""

    def __init__(self, mesh: Mesh, flow: Any, **choices: list[Any]) -> None:
        self.mesh, self.agent = mesh, Agent("desk")
        #: The requests by run ID.
        self.bill = Counter[str]()

        @self.agent.workflow("aide")
        async def aide(run: Run, depth: int = 0) -> None:
            await self.request(run)
            if depth:
                await run.child("aide", depth=depth - 1)

        async def choose(role: str) -> str:
            choice = choices[role].pop(0) if choices.get(role) else "yes"
            if isinstance(choice, Exception):
                raise choice
            return str(choice)

        async def expert(run: Run, ballot: Ballot) -> str:
            await self.request(run)
            return await run.step(choose, ballot.voter)

        self.agent.workflow("flow")(flow)
        for name, function in {"legal": expert, "risk": expert, "clerk": lambda ballot: "yes"}.items():
            (role := Agent(name)).votes()(function)
            self.agent.include(role)

    async def request(self, run: Run) -> None:
        async def respond() -> Any:
            self.bill[run.id] += 1
            return pydantic_response("hi", {"input_tokens": 5, "output_tokens": 1})

        with run.section("llm"):
            await run.library_step("model", respond, retry_key="hi")

    async def usage(self, id: str = "a") -> TeamUsage:
        await run_until_idle(self.mesh, self.agent)
        return await self.mesh.run(id).usage(children=True)

    async def expire(self, suffix: str) -> None:
        (id,) = [id for id in self.bill if id.endswith(suffix)]
        await self.mesh.store.command("DEL", self.mesh.keys.run(id), self.mesh.keys.journal(id))


def requests(count: int, *missing: str) -> TeamUsage:
    return TeamUsage(count, 5 * count, count, missing)


async def review(run: Run) -> None:
    await run.child("aide", id="aide", depth=1)
    (await run.vote("Sign?", ["yes", "no"], roles=["legal", "risk"], hear_all=True, missing="block")).require()


async def test_nested_retried_and_archived_runs_count_once_and_an_expired_child_is_named(
    mesh: Mesh, tmp_path: Path
) -> None:
    team = Team(mesh, review, risk=[OSError("no credit")])
    run = await mesh.start("flow", id="a")
    assert await team.usage() == requests(4)
    assert await run.retry() == "ok"
    assert (await team.usage(), team.bill.total(), await run.usage()) == (requests(4), 4, TokenUsage())
    await run.result(30)
    await team.expire(":aide")
    assert await team.usage() == requests(2, "run a:aide")
    mesh.store.external = open_storage(tmp_path.as_uri(), mesh.namespace)
    for id in ("a", *(id for id in team.bill if id.endswith("legal.1"))):
        await move_to_archive(mesh, id)
    assert await run.usage(children=True) == requests(2, "run a:aide")


@pytest.mark.parametrize("gone", ["risk.1", "risk.2"])
async def test_either_lost_run_of_a_role_that_was_asked_twice_is_noticed(mesh: Mesh, gone: str) -> None:
    team = Team(mesh, review, risk=["no"])
    run = await mesh.start("flow", id="a")
    await team.usage()
    await run.retry()
    assert (await team.usage(), team.bill.total()) == (requests(6), 6)
    await team.expire(gone)
    assert await team.usage() == requests(5, "role risk of run a")


async def test_runoff_is_counted_and_its_loss_is_noticed(mesh: Mesh) -> None:
    async def flow(run: Run) -> None:
        await run.vote("Sign?", ["yes", "no", "later"], roles=["legal", "risk"], method="plurality", tie="runoff")

    team = Team(mesh, flow, risk=["no"])
    await mesh.start("flow", id="a")
    assert await team.usage() == requests(4)
    await team.expire("risk.2")
    assert await team.usage() == requests(3, "role risk of run a")


async def test_plain_role_and_earlier_generations_are_missing_but_a_replaced_run_is_not(mesh: Mesh) -> None:
    async def flow(run: Run, first: bool = False) -> None:
        await run.vote("Sign?", ["yes", "no"], roles=["legal", "clerk"], hear_all=True)
        if first:
            run.continue_as_new()

    team = Team(mesh, flow)
    await mesh.start("flow", id="a", first=True)
    assert await team.usage() == requests(1, "the earlier generations of run a", "role clerk of run a")
    await mesh.start("flow", id="a", on_conflict="replace")
    assert await team.usage() == requests(1, "role clerk of run a")


@pytest.mark.parametrize(("step", "count"), [("aide.0", 4), ("vote.0", 2)])
async def test_fork_counts_only_the_work_that_it_has_started(mesh: Mesh, step: str, count: int) -> None:
    team = Team(mesh, review)
    run = await mesh.start("flow", id="a")
    await team.usage()
    fork = await run.fork(step)
    assert (await team.usage(fork.id), team.bill.total()) == (requests(count), 4 + count)


async def test_fork_counts_the_open_work_that_it_has_started_again(mesh: Mesh) -> None:
    async def flow(run: Run) -> None:
        vote = asyncio.ensure_future(run.vote("Sign?", ["yes", "no"], roles=["absent"]))
        child = asyncio.ensure_future(run.child("late", id="late"))
        await asyncio.sleep(1)
        await run.step(asyncio.sleep, 0)
        await asyncio.gather(vote, child)

    async def late(run: Run) -> None:
        await team.request(run)

    async def absent(run: Run, ballot: Ballot) -> None:
        await team.request(run)

    team = Team(mesh, flow)
    run = await mesh.start("flow", id="a")
    assert await team.usage() == requests(0, "role absent of run a")
    await run.terminate()
    fork = await run.fork("sleep.0")
    team.agent.workflow("late")(late)
    (role := Agent("absent")).votes()(absent)
    team.agent.include(role)
    assert await team.usage(fork.id) == requests(2)


def test_sum_stays_incomplete() -> None:
    total = sum([requests(1, "run a"), TokenUsage(1, 5, 1), requests(1, "run b")], TokenUsage())
    assert (total, total.complete, requests(1).complete) == (requests(3, "run a", "run b"), False, True)
