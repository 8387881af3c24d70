"""Panels, sagas and schedules for both releases, with the default options of each.

    rollout_app.py desk|experts URL MESH    runs an agent
    rollout_app.py open URL MESH IDS        starts these runs, whose IDs begin with their workflow
    rollout_app.py continue URL MESH IDS    answers a panel's question, or sends a saga its next signal

Every effect appends a line to the file $LEDGER. Nothing deduplicates those lines.
"""

import json
import os
import sys
from contextlib import suppress
from pathlib import Path

from streammesh import Agent, Ballot, Reject, Run, TaskContext, __version__, sync
from streammesh.errors import StepFailed

desk, experts = Agent("desk"), Agent("experts")
legal, risk, manager = (Agent(name) for name in ("legal", "risk", "manager"))


@desk.capability("effect")
def effect(of: str, what: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as file:
        file.write(json.dumps([of, what, __version__]) + "\n")
    if what == "ship":
        raise Reject("sold out")


@legal.votes("deal")
def check_terms(ballot: Ballot[str]) -> str:
    effect(ballot.payload, "legal")
    return "yes"


@risk.votes("deal")
async def check_budget(run: Run, ballot: Ballot[str]) -> str:
    await run.step(effect, ballot.payload, "risk")
    return "no"


@manager.votes("deal")
async def ask_manager(run: Run, ballot: Ballot[str]) -> str:
    await run.step(effect, ballot.payload, "ask")
    choice = await run.ask(ballot.payload, options=ballot.options)
    await run.step(effect, ballot.payload, "answered")
    return choice


@desk.workflow("panel")
async def panel(run: Run) -> list:
    vote = await run.vote("Sign?", ["yes", "no"], topic="deal", roles=["legal", "risk", "manager"], payload=run.id)
    await run.call(effect, run.id, "sign")
    return [vote.winner, dict(vote.choices)]


@desk.workflow("saga")
async def saga(run: Run) -> str:
    """Waits for a signal before it fails, and for another between its two compensations."""

    async def release() -> None:
        await run.signal("returned")
        await run.step(effect, run.id, "release")

    with suppress(StepFailed):
        async with run.saga() as block:
            block.undo(release)
            await run.step(effect, run.id, "reserve")
            block.undo(effect, of=run.id, what="refund")
            await run.call(effect, run.id, "charge")
            await run.signal("packed")
            await run.call(effect, run.id, "ship")
    return "compensated"


@desk.every(seconds=1, missed="all", overlap="allow")
@desk.capability("tick")
def tick(ctx: TaskContext) -> None:
    effect("tick", ctx.headers["occurrence"])


@desk.workflow("report")
async def report(run: Run) -> None:
    await run.step(effect, "report", run.id.partition("~")[2])


for role in (legal, risk, manager):
    experts.include(role)


def main(command: str, url: str, namespace: str, *ids: str) -> None:
    if command in ("desk", "experts"):
        {"desk": desk, "experts": experts}[command].run(url, namespace=namespace)
        return
    with sync.Mesh.connect(url, namespace=namespace) as mesh:
        if command == "open":
            # An application creates its schedules again in each deployment.
            mesh.schedule("report", workflow="report", cron="* * * * * *", missed="all", overlap="allow")
        for id in ids:
            if command == "open":
                mesh.start(id.partition("-")[0], id=id, headers={"customer": id})
            elif id.startswith("saga"):
                run, _, name = id.partition(" ")
                mesh.run(run).signal(name)
            else:
                [question] = [question for question in mesh.inbox.questions() if question.text == id]
                mesh.inbox.answer(question.id, "yes")


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import rollout_app

    rollout_app.main(*sys.argv[1:])
