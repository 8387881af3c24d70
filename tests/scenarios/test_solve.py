"""Seven agents solve a problem once, although one is killed in each phase. The result records every death."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import pytest

from streammesh import Mesh
from streammesh.inspection.trace import Traces
from tests.support.eventually import eventually
from tests.support.run_ids import made

pytestmark = [pytest.mark.anyio, pytest.mark.chaos]
ROOT = Path(__file__).parents[2]
AGENTS = 7
PHASES = ("brainstorm", "critique", "vote", "implement")

THINKER = """
import asyncio, sys
from streammesh import Agent, TaskContext, solve
url, namespace, name = sys.argv[1:]
agent = Agent(name)
gates = {phase: asyncio.Event() for phase in ("brainstorm", "critique", "vote", "implement")}

@agent.on("go")
async def go(message):
    gates[message.payload].set()

@agent.on("brainstorm")
async def brainstorm(message):
    await gates["brainstorm"].wait()
    return "idea of " + name

@agent.on("critique")
async def critique(message):
    await gates["critique"].wait()
    return [name + " on " + one["id"] for one in message.payload["ideas"]]

@agent.votes("solve")
async def vote(ballot):
    await gates["vote"].wait()
    return ballot.options[0]

@agent.capability("build")
async def build(problem: str, idea: str, critiques: list, ctx: TaskContext) -> str:
    await gates["implement"].wait()
    return ctx.agent + " has built the " + idea

agent.workflow("solve")(solve)
agent.run(url, namespace=namespace)
"""


@pytest.fixture
def processes(url: str, namespace: str) -> Iterator[list[subprocess.Popen[bytes]]]:
    running = [
        subprocess.Popen([sys.executable, "-c", THINKER, url, namespace, f"t{n}"], cwd=ROOT, stderr=subprocess.DEVNULL)
        for n in range(AGENTS)
    ]
    yield running
    for process in running:
        process.kill()
        process.wait()


async def ready(mesh: Mesh, processes: list[subprocess.Popen[bytes]]) -> dict[str, subprocess.Popen[bytes]]:
    async def all_ready() -> dict[str, subprocess.Popen[bytes]]:
        agents = {one.name: one.id for one in await mesh.agents() if one.state == "ready"}
        return {agents[f"t{n}"]: one for n, one in enumerate(processes)} if len(agents) == AGENTS else {}

    return await eventually(all_ready, timeout=60, what="seven agents are ready")


def answers_in(mesh: Mesh, vote: str, count: int) -> Callable[[], Awaitable[bool]]:
    """Whether so many are asked in this vote or collection, and nobody has answered."""

    async def asked() -> bool:
        key = mesh.keys.vote(vote)
        roll = await mesh.store.command("HGET", key, "electorate")
        return (
            bool(roll)
            and len(roll.split()) == 2 * count
            and await mesh.store.command("EXISTS", key.replace(":vote:", ":ballots:")) == 0
        )

    return asked


@pytest.mark.costly
@pytest.mark.full
async def test_solve_finishes_although_an_agent_is_killed_in_each_phase(
    mesh: Mesh, processes: list[subprocess.Popen[bytes]]
) -> None:
    alive = await ready(mesh, processes)
    handle = await mesh.start("solve", problem="the river", implement="build", timeout=60, id="s")
    killed: dict[str, str] = {}

    async def kill(phase: str, victim: str) -> None:
        process = alive.pop(victim)
        process.kill()
        process.wait()
        killed[phase] = victim
        await mesh.broadcast("go", phase)

    ids = [await made(mesh, "s", path) for path in ("collect.0", "collect.1", "vote.0")]
    for phase, vote in zip(PHASES, ids, strict=False):
        await eventually(answers_in(mesh, vote, len(alive)), what=f"all are asked in the phase {phase}")
        # The agent that executed the run last is among them: another one has to go on behind this phase.
        executor = (await handle.head()).fields["agent"]
        await kill(phase, executor if executor in alive else next(iter(alive)))

    async def at_work() -> str:
        return str(await mesh.store.command("HGET", mesh.keys.task(await made(mesh, "s", "build.0")), "agent") or "")

    owner = await eventually(at_work, what="somebody implements it")
    ids.append(await made(mesh, "s", "build.0"))
    assert owner in alive
    await kill("implement", owner)

    solved = await handle.result(30)
    phases = {one["phase"]: one for one in solved["phases"]}
    assert list(phases) == list(PHASES)
    for n, phase in enumerate(PHASES[:2]):
        assert (phases[phase]["dead"], phases[phase]["silent"]) == ([killed[phase]], []), phase
        assert len(phases[phase]["answered"]) == AGENTS - n - 1
    # A vote may be decided before the dead one is missed.
    assert killed["vote"] in phases["vote"]["dead"] + phases["vote"]["silent"]
    assert len(solved["ideas"]) == AGENTS - 1
    assert solved["owner"] == owner
    builder = solved["result"].partition(" ")[0]
    assert builder in alive, "another one has done it"
    assert (await mesh.task(ids[3]).record()).agent == builder

    # One command of each kind, and one outcome: no phase was opened twice.
    journal = await handle.history()
    assert [one["what"] for one in journal if one["what"] in ("collect", "vote", "call")] == [
        "collect",
        "collect",
        "vote",
        "call",
    ]
    assert [one["what"] for one in journal].count("done") == 4
    assert (await mesh.votes.recount(phases["vote"]["vote"])).agrees

    tree = await Traces(mesh.store, mesh.keys).read("s")
    below = [one.id for one in tree.walk()]
    assert (tree.kind, tree.id) == ("run", "s")
    for id in ids:
        assert below.count(id) == 1, f"{id} is in the tree, once: {below}"
    assert {one.kind for one in tree.walk()} >= {"run", "vote", "task"}
