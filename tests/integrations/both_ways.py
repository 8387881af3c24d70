"""Checks the adapters' rule: a workflow behaves the same whether or not it is replayed after every step."""

import asyncio
import json
import re
from dataclasses import dataclass, field
from pathlib import Path

from streammesh import Agent, current_run
from streammesh.testing import working
from tests.support.eventually import eventually

#: The side effects of the current workflow.
effects = []
#: Where `probe` was called: "step", "task" or "workflow".
places = set()
#: The values that differ between any two runs, but not between the replays of one run.
PER_RUN = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+(Z|\+00:00)|\w{8}(-\w{4}){3}-\w{12}|PT[\d.]+S")


@dataclass
class State:
    customer: str = "ada"
    notes: list = field(default_factory=list)
    count: int = 0


def probe(state, result=None):
    """Note where a callback runs, change its state, and return ``result``."""
    places.add("step" if current_run() is None else "workflow")
    if current_run() is None:
        effects.append("probe")
    state.count += 1
    state.notes.append(state.count)
    return result


def documented_callbacks(framework):
    """Return each callback in the documented table, and where it runs."""
    page = (Path(__file__).parents[2] / "docs/reference/llm-agents.md").read_text()
    table = page.partition(f"| Runs in | {framework} callbacks |\n|---|---|\n")[2].partition("\n\n")[0]
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()]
    return [(name[0].upper() + name[1:], place) for place, names in rows for name in names.split(", ")]


async def approve(inbox, question):
    await inbox.answer(question.id, "approve", by="finance")


async def finish(mesh, handle, respond=approve):
    """Respond to the run's questions until it ends, and return its result."""

    async def ended():
        for question in await mesh.inbox.questions():
            await respond(mesh.inbox, question)
        head = await handle.head()
        assert head.state != "stuck", head.fields["error"]
        return head.state in ("succeeded", "failed")

    await eventually(ended, 120)
    return await handle.result()


async def both_ways(mesh, flow, *workers, respond=approve):
    """Run ``flow(run)`` with and without replays, compare its results and `effects`, and return the result."""
    host, results, outcomes = Agent("host"), [], []

    @host.workflow("flow")
    async def workflow(run):
        results.append(json.dumps(await flow(run), indent=1))
        await run.step(asyncio.sleep, 0)

    for replayed in (False, True):
        for collected in (effects, places, results):
            collected.clear()
        async with working(mesh, host, *workers, replay_every_step=replayed):
            await finish(mesh, await mesh.start("flow", id="flow", on_conflict="replace"), respond)
        for result in results:
            assert result == results[0]
        outcomes.append((PER_RUN.sub("*", results[0]), sorted(effects)))
    assert len(results) > 1, "the run was not replayed"
    for live, replay in zip(*outcomes, strict=True):
        assert live == replay
    return json.loads(outcomes[0][0])
