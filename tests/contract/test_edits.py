"""Deploys each ordinary edit over an open run, for each kind of call. Versioning has the expected results.

The old code makes the calls A and B. If the outcome is "unused", A is the run's last record, and a step acts on each
outcome. If it is "used", both calls have ended, and the run waits for a signal.
"""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from streammesh import Agent, Run
from streammesh.errors import MeshError
from streammesh.runs.engine.journal_records import COMMANDS
from streammesh.runs.release_check import ReleaseCheck, read_run
from streammesh.testing import working
from tests.contract.calls import CALLS, scene, serve_calls
from tests.integrations.conftest import dropped_runs  # noqa: F401
from tests.support.eventually import eventually

pytestmark = [pytest.mark.full, pytest.mark.leaves_work, pytest.mark.usefixtures("dropped_runs")]

#: The calls that the new code makes, in the order of the table's columns. The last three have no column.
EDITS = {"insert": "CAB", "delete": "B", "swap": "BA", "replace": "CB", "reword": "AB", "rename": "AB"}
EDITS |= {"gather": "AB", "append": "ABC", "extract": "AB"}
VERSIONING = Path(__file__).parents[2] / "docs" / "workflows" / "versioning.md"


def documented():
    """By row and state: the results of the edits."""
    lines = VERSIONING.read_text(encoding="utf-8").partition("| Kind of call |")[2].partition("\n\n")[0].splitlines()
    rows = [[cell.strip() for cell in line.replace("*", "").strip("|").split("|")] for line in lines[2:]]
    return {
        (name, state): [cell.split(" / ")[index] for cell in cells]
        for name, *cells in rows
        for index, state in enumerate(("unused", "used"))
    }


async def act(run: str, wanted: str, got: str) -> None:
    scene.acts[run].append((wanted, got))


def release(call, state, *, edited):
    agent = Agent("app", slots=64)
    serve_calls(agent)

    def declare(edit):
        applied, items = (edit, EDITS[edit]) if edited else ("", "AB")

        async def one(run, item):
            got = await call.make(run, item, f"{'the ' * (applied == 'reword')}order {item}", applied == "rename")
            if state == "unused":
                await run.step(act, run.id, item, got)
            return item, got

        async def in_a_loop(run):
            return [await one(run, item) for item in items]

        @agent.workflow(edit)
        async def flow(run: Run) -> None:
            if applied == "gather":
                pairs = await asyncio.gather(*(one(run, item) for item in items))
            else:
                pairs = await in_a_loop(run) if applied == "extract" else [await one(run, item) for item in items]
            if state == "used":
                run.set_status(used=True)
                await run.signal("go")
                for pair in pairs:
                    await run.step(act, run.id, *pair)

    for edit in EDITS:
        declare(edit)
    return agent


async def play_until(mesh, clock, runs, is_done):
    """Answer questions, and let a day pass whenever every run sleeps."""

    async def look():
        for question in await mesh.inbox.questions():
            item = question.data or (question.to if question.to.startswith("team") else question.text)[-1]
            with suppress(MeshError):
                await mesh.inbox.answer(question.id, item)
        open = [head for run in runs if not is_done(head := await run.head())]
        if open and all(head.state == "parked" and "timer" in "".join(head.open.values()) for head in open):
            await clock.advance(days=1)
        return not open

    await eventually(look, timeout=120)


async def send(runs, *names):
    for run in runs:
        for name in names:
            await run.signal(name, name[-1])


async def open_runs(mesh, clock, call, state):
    scene.reset(holds=state == "unused")
    agent = release(call, state, edited=False)

    async def are_parked():
        return all([(await run.head()).state == "parked" for run in runs])

    async with working(mesh, agent):
        runs = [await mesh.start(edit, id=edit) for edit in EDITS]
        if state == "used":
            await send(runs, *(() if call.record else ("s-A", "s-B")))
            await play_until(mesh, clock, runs, lambda head: head.state == "parked" and head.status)
        elif call.record in ("ask", "timer", ""):
            await eventually(are_parked)
        else:
            await eventually(lambda: scene.arrived == len(EDITS), timeout=60)
            # A draining agent records the outcomes, and does not act on them.
            agent.stop()
            await eventually(lambda: not agent.serving or agent.serving.card.state == "draining")
        scene.free.set()
    assert not scene.acts
    return runs


@pytest.mark.parametrize("state", ["unused", "used"])
@pytest.mark.parametrize("call", CALLS, ids=lambda call: call.make.__name__)
async def test_an_edit_has_its_documented_result(mesh, mesh_clock, call, state):
    call.prepare()
    runs, agent = await open_runs(mesh, mesh_clock, call, state), release(call, state, edited=True)
    assert call.record in {"", *(record["what"] for record in await runs[0].history())}
    check = ReleaseCheck(agent.workflows, allowed_drops=["s-A", "s-B"])
    verdicts = [check.verdict(await read_run(mesh.journal, run.id)) for run in runs]
    await send(runs, "go", *(() if call.record else ("s-A", "s-B", "s-C", "s2-A", "s2-B")))
    async with working(mesh, agent):
        await play_until(mesh, mesh_clock, runs, lambda head: head.state in ("succeeded", "stuck", "failed"))

    results = []
    for run, verdict in zip(runs, verdicts, strict=True):
        ending, is_wrong = (await run.head()).state, any(wanted != got for wanted, got in scene.acts[run.id])
        results.append("old" if is_wrong else {"succeeded": "ok"}.get(ending, ending))
        # The release check predicts every stuck run, and lists every outcome that stays.
        assert bool(verdict.mismatches) == (ending == "stuck"), (run.id, verdict)
        assert not is_wrong or any("keeps its recorded outcome" in effect for _, effect in verdict.edits), run.id
        assert ending != "succeeded" or sorted(wanted for wanted, _ in scene.acts[run.id]) == sorted(EDITS[run.id])
    appended = "ok" if state == "unused" or not call.record else "stuck"
    assert results == [*documented()[call.row, state], appended, "ok"]


def test_every_kind_of_call_has_a_row():
    # A hold waits for an operator, and a patch has no outcome.
    assert {call.record for call in CALLS} - {""} == COMMANDS - {"hold", "patched"}
    assert {call.row for call in CALLS} == {row for row, _ in documented()}
