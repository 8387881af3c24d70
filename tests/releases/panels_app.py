"""Open panels whose roles are workflows. Every release since 0.7 can run it.

`python panels_app.py start URL` leaves open work. `finish` completes that work, and prints the results.
Add new workflows freely, but do not change the existing ones.
"""

import asyncio
import json
import logging
import sys

from streammesh import Agent, Ballot, Mesh, Message, Run, idempotency_key
from tests.releases.stored_meshes import NAMESPACE
from tests.support.eventually import eventually
from tests.support.serving import serving

OPEN_RUNS = ("deal", "review")


def read_contract(euros: int) -> str:
    return idempotency_key()


def make_agents() -> list[Agent]:
    desk, legal, risk, manager = (Agent(name, gossip=False) for name in ("desk", "legal", "risk", "manager"))

    @legal.votes("deal")
    async def check_terms(ballot: Ballot[int]) -> dict:
        return {"choice": "yes", "reason": idempotency_key()}

    @risk.votes("deal")
    async def check_budget(run: Run, ballot: Ballot[int]) -> dict:
        return {"choice": "no", "reason": await run.step(read_contract, ballot.payload)}

    @manager.votes("deal")
    async def ask_manager(run: Run, ballot: Ballot[int]) -> dict:
        before = await run.step(read_contract, ballot.payload)
        choice = await run.ask(ballot.question, options=ballot.options)
        return {"choice": choice, "reason": f"{before} {await run.step(read_contract, ballot.payload)}"}

    @legal.on("review")
    async def review_terms(message: Message[int]) -> str:
        return idempotency_key()

    @manager.on("review")
    async def review_in_person(run: Run, message: Message[int]) -> list:
        return [await run.ask("Is it complete?", options=["yes", "no"]), dict(run.headers)]

    @desk.workflow("deal")
    async def deal(run: Run) -> list:
        roles = ["legal", "risk", "manager"]
        vote = await run.vote("Sign?", ["yes", "no"], topic="deal", roles=roles, payload=8000, missing="block")
        return [vote.require(), dict(vote.choices), dict(vote.replies)]

    @desk.workflow("review")
    async def review(run: Run) -> dict:
        return dict((await run.collect("review", 8000, roles=["legal", "manager"], at_least=2)).responses)

    return [desk, legal, risk, manager]


async def start(mesh: Mesh) -> None:
    async def only_the_manager_is_missing() -> bool:
        ballots = await mesh.store.command("KEYS", "*:ballots:*")
        assert sorted([await mesh.store.command("HLEN", key) for key in ballots]) == [1, 2]
        assert [run.state for run in await mesh.runs("open")] == ["parked"] * 4
        return len(await mesh.inbox.questions()) == 2

    async with serving(mesh, *make_agents()):
        for workflow in OPEN_RUNS:
            await mesh.start(workflow, id=workflow, headers={"customer": "ada"})
        await eventually(only_the_manager_is_missing)


async def finish(mesh: Mesh) -> dict:
    for question in await mesh.inbox.questions():
        await mesh.inbox.answer(question.id, "yes")
    async with serving(mesh, *make_agents()):
        return {id: await mesh.run(id).result(60) for id in OPEN_RUNS}


async def main(stage: str, url: str) -> None:
    async with Mesh.connect(url, namespace=NAMESPACE) as mesh:
        json.dump(await (start if stage == "start" else finish)(mesh), sys.stdout)


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import panels_app

    logging.disable()
    asyncio.run(panels_app.main(*sys.argv[1:]))
