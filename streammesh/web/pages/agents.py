"""The agent list and agent detail pages."""

from __future__ import annotations

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import UnknownAgent
from streammesh.registry.membership_events import Membership
from streammesh.store.lenient_replies import entries_of, number, whole
from streammesh.text.commands import command_line
from streammesh.web.console import Console, action_of
from streammesh.wire.times import duration

#: How many recent membership events are searched for an agent that is no longer running.
EVENTS_SEARCHED = 1000
#: The message for each departure reason.
DEPARTURE_MESSAGES = {
    "left": "It left {} ago.",
    "finished": "It left {} ago, after finishing its tasks.",
    "late": "It left {} ago. Its grace period ran out, so it handed back {} of its tasks or runs unfinished.",
    "expired": "It was declared dead {} ago, because its lease expired.",
    "vanished": "It was declared dead {} ago, because all its connections closed.",
    "evicted": "An operator evicted it {} ago.",
}


async def listing(console: Console, request: Request) -> Response:
    overview = await console.overview()
    return await console.page(
        request,
        "agents.html",
        title="Agents",
        agents=sorted(overview.agents, key=lambda agent: (agent.name, agent.epoch)),
        command=command_line("agents ls"),
        redis=["ZRANGE", console.mesh.keys.agents, "0", "-1", "WITHSCORES"],
    )


async def show(console: Console, request: Request) -> Response:
    mesh, id = console.mesh, request.path_params["id"]
    try:
        agent = await mesh.registry.resolve(id)
    except UnknownAgent as error:
        # An error page would leave an open tab with the agent's last state.
        why = await _departure(console, id)
        return await console.page(
            request, "agent_gone.html", title=f"Agent {id}", id=id, why=why or str(error), status=200 if why else 404
        )
    return await console.page(
        request,
        "agent.html",
        title=f"Agent {agent.id}",
        agent=agent,
        held=await console.read(("held", agent.id), lambda: mesh.tasklist.running_on(agent), 2.0),
        command=command_line("agents show", agent.id),
        redis=["HGETALL", mesh.keys.agent(agent.id)],
    )


async def _departure(console: Console, id: str) -> str:
    """Describe when and why the agent left, or return an empty string if no recent event mentions it."""
    mesh, now = console.mesh, await console.mesh.status.now_ms()
    if heartbeat := number(await mesh.store.look("ZSCORE", mesh.keys.agents, id)):
        return f"Its lease has expired. Its last heartbeat was {duration((now - heartbeat) / 1000)} ago."
    feed = await mesh.store.look("XREVRANGE", mesh.keys.members, "+", "-", "COUNT", EVENTS_SEARCHED)
    for entry, fields in entries_of(feed):
        event = Membership.read(entry, fields)
        if event.agent == id and event.type in ("left", "died"):
            # An entry that 0.7 has stored does not say how the drain ended.
            late = fields.get("unfinished")
            reason = "late" if whole(late) else "finished" if late else event.reason
            ago = duration(max(0, now - number(entry.partition("-")[0])) / 1000)
            return DEPARTURE_MESSAGES.get(reason, "It exited {} ago.").format(ago, late)
    return ""


async def act(console: Console, request: Request) -> Response:
    action_of(request, "drain")
    await console.mesh.registry.drain(request.path_params["id"], by=console.by(request))
    return console.done(request, "draining", "/agents")
