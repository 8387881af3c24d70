"""The live agents: what they do, and how busy they are."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import UnknownAgent
from streammesh.inspection.task_listing import TaskListing
from streammesh.registry.membership_events import Membership
from streammesh.store.lenient_replies import entries_of, number
from streammesh.tasks.record import TaskState
from streammesh.web.console import Console, unknown_act
from streammesh.web.guard import form_of
from streammesh.wire.times import duration

LIMIT = 100
#: The newest entries of the members feed in which an agent that has gone is looked for.
BACK = 1000
#: Reason of the members feed -> how an agent has gone.
GONE = {
    "left": "It left {} ago, when it had finished its tasks.",
    "expired": "It died {} ago: it was silent for its whole lease.",
    "vanished": "It died {} ago: no connection of it was left.",
    "evicted": "An operator evicted it {} ago.",
}


async def listing(console: Console, request: Request) -> Response:
    seen = await console.overview()
    return await console.page(
        request,
        "agents.html",
        title="Agents",
        agents=sorted(seen.agents, key=lambda one: (one.name, one.epoch)),
        command=["agents", "ls"],
        redis=["ZRANGE", console.mesh.keys.agents, "0", "-1", "WITHSCORES"],
    )


async def show(console: Console, request: Request) -> Response:
    mesh, id = console.mesh, request.path_params["id"]
    try:
        agent = await mesh.registry.resolve(id)
    except UnknownAgent:
        if said := await _gone(console, id):
            raise UnknownAgent(said) from None
        raise

    async def running() -> list[str]:
        listing, held = TaskListing(mesh.store, mesh.keys), []
        for capability in agent.capabilities:
            listed = await listing.tasks({TaskState.RUNNING}, capability, LIMIT)
            held += [record.id for record in listed.records if record.agent == agent.id]
        return held

    return await console.page(
        request,
        "agent.html",
        title=f"Agent {agent.id}",
        agent=agent,
        held=await console.read(("held", agent.id), running, 2.0),
        command=["agents", "show", agent.id],
        redis=["HGETALL", mesh.keys.agent(agent.id)],
    )


async def _gone(console: Console, id: str) -> str:
    """When and how that agent has gone; '' where the feed does not know it."""
    feed = await console.mesh.store.look("XREVRANGE", console.mesh.keys.members, "+", "-", "COUNT", BACK)
    for entry, fields in entries_of(feed):
        one = Membership.read(entry, fields)
        if one.agent == id and one.type in ("left", "died"):
            ago = duration((await console.mesh.status.now_ms() - number(entry.partition("-")[0])) / 1000)
            return f"Agent {id} is gone. {GONE.get(one.reason, 'It ended {} ago.').format(ago)}"
    return ""


async def act(console: Console, request: Request) -> Response:
    verb = dict(form_of(request)).get("act")
    if verb != "drain":
        raise unknown_act(verb)
    await console.mesh.registry.drain(request.path_params["id"], by=console.by(request))
    return console.done(request, "draining", "/agents")
