"""Panels, sagas and sessions for both releases. Deployments are numbered from 0.

    open_work_app.py shop|experts URL MESH SHARDS LEDGER DEPLOYMENT    runs an agent
    open_work_app.py start URL MESH SHARDS CALLS                       makes these calls of `mesh.start`, given as JSON

A run's plan has the deployments in which each effect is to begin. The effect hangs in all but the last of them.
"""

import json
import sys
import threading
from contextlib import suppress
from pathlib import Path

from streammesh import Agent, Ballot, Message, Reject, Run, __version__, idempotency_key, sync
from streammesh.errors import StepFailed

shop, experts = Agent("shop"), Agent("experts")
shop.limit("provider", concurrency=20)
ROLES = ["legal", "risk"]


def effect(id: str, what: str, plan: dict) -> str:
    ledger, deployment = Path(sys.argv[5]), int(sys.argv[6])
    with ledger.open("a") as file:
        file.write(json.dumps([id, what, deployment, __version__, idempotency_key()]) + "\n")
    if deployment < plan[what][-1] or what == plan.get("cancelled in"):
        threading.Event().wait()
    if what == "ship":
        raise Reject("sold out")
    return what


shop.capability("plain")(effect)
shop.capability("limited", limits=["provider"])(effect)


@shop.workflow("saga")
async def order(run: Run, plan: dict) -> str:
    try:
        async with run.saga() as saga:
            saga.undo(run.step, effect, run.id, "release", plan)
            await run.step(effect, run.id, "reserve", plan)
            saga.undo("plain", id=run.id, what="refund", plan=plan)
            await run.call("limited", {"id": run.id, "what": "charge", "plan": plan})
            await run.call("plain", {"id": run.id, "what": "ship", "plan": plan})
    except StepFailed:
        return "compensated"
    return "shipped"


def expert(role: str) -> Agent:
    agent = Agent(role)

    @agent.on("assess")
    def assess(message: Message) -> str:
        return effect(what=f"{role} assesses", **message.payload)

    @agent.votes("deal")
    def decide(ballot: Ballot) -> str:
        effect(what=f"{role} votes", **ballot.payload)
        return "yes"

    return agent


@shop.workflow("panel")
async def panel(run: Run, plan: dict) -> list:
    deal = {"id": run.id, "plan": plan}
    answers = await run.collect("assess", deal, roles=ROLES, at_least=2)
    decision = await run.vote(
        "Sign?", ["yes", "no"], topic="deal", roles=ROLES, payload=deal, method="unanimity", quorum=2
    )
    await run.step(effect, run.id, "sign", plan)
    return [dict(answers.responses), decision.winner, sorted(decision.choices)]


@shop.workflow("session")
async def session(run: Run, plan: dict) -> list[str]:
    """A page with a full stop is the last one, so the test need not wait for an idle time."""
    pages: list[str] = []
    with suppress(TimeoutError):
        while True:
            page = await run.signal("page", timeout=0.01 if pages and pages[-1].endswith(".") else 3600)
            pages.append(await run.step(effect, run.id, page, plan))
    await run.call("plain", {"id": run.id, "what": f"save {' '.join(pages)}", "plan": plan})
    return pages


if __name__ == "__main__":
    command, url, namespace, shards = sys.argv[1:5]
    if command == "start":
        with sync.Mesh.connect(url, namespace=namespace, shards=int(shards)) as mesh:
            for call in json.loads(sys.argv[5]):
                mesh.start(call.pop("workflow"), call.pop("input"), **call)
    else:
        for name in ROLES:
            experts.include(expert(name))
        {"shop": shop, "experts": experts}[command].run(url, namespace=namespace)
