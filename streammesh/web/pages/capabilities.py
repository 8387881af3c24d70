"""The capability list and detail pages, with pause and resume."""

from __future__ import annotations

import asyncio

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import NoCapableAgent
from streammesh.registry.agent_info import queues_of
from streammesh.text.commands import command_line
from streammesh.web.console import CAPABILITIES, Console, action_of
from streammesh.web.pages.limits import full_limits
from streammesh.web.pages.overview import rates
from streammesh.web.task_chart import task_chart


async def listing(console: Console, request: Request) -> Response:
    overview, cards = await asyncio.gather(
        console.overview(), console.read("cards", lambda: console.mesh.registry.cards(CAPABILITIES))
    )
    return await console.page(
        request,
        "capabilities.html",
        title="Capabilities",
        overview=overview,
        cards=cards,
        command=command_line("caps ls"),
        redis=["SMEMBERS", console.mesh.keys.caps()],
    )


async def show(console: Console, request: Request) -> Response:
    name = request.path_params["name"]
    overview = await console.with_rates()
    capability = next((status for status in overview.capabilities if status.capability == name), None)
    if capability is None:
        raise NoCapableAgent(f"this mesh has no capability {name}", reason="missing")
    card = (await console.mesh.registry.capabilities([name]))[name]
    return await console.page(
        request,
        "capability.html",
        title=f"Capability {name}",
        capability=capability,
        card=card,
        full=await full_limits(console, name) if capability.waiting else [],
        rate=rates(console.past).get(name),
        history=await task_chart(console, request, name),
        agents=[agent for agent in overview.agents if name in queues_of(agent)],
        command=command_line("task ls", options=["-c", name]),
        redis=["HGETALL", console.mesh.keys.cap(name)],
    )


async def act(console: Console, request: Request) -> Response:
    name, by = request.path_params["name"], console.by(request)
    if action_of(request, "pause", "resume") == "pause":
        return console.done(request, "paused" if await console.mesh.pause(name, by=by) else "unchanged")
    return console.done(request, "resumed" if await console.mesh.resume(name, by=by) else "unchanged")
