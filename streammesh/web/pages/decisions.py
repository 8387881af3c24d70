"""The vote and auction pages."""

from __future__ import annotations

import asyncio

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import PayloadError
from streammesh.serialization import codec
from streammesh.text.commands import command_line
from streammesh.voting.record import deadline_of, role_tasks
from streammesh.voting.votes import Votes
from streammesh.web.console import Console, action_of

LIMIT = 50


async def listing(console: Console, request: Request) -> Response:
    mesh = console.mesh
    votes, auctions = await asyncio.gather(
        console.read("votes", lambda: _votes(mesh.votes)),
        console.read("auctions", lambda: mesh.auctions.unfinished(LIMIT)),
    )
    return await console.page(
        request,
        "decisions.html",
        title="Decisions",
        votes=votes,
        auctions=auctions,
        limit=LIMIT,
        command=command_line("vote ls"),
        redis=["ZRANGE", mesh.keys.votes(), "-10", "-1", "WITHSCORES"],
    )


async def _votes(votes: Votes) -> list[dict[str, str]]:
    """List the newest votes and answer collections, each with a summary of its outcome."""
    rows = []
    for id, fields in await votes.listed(LIMIT):
        try:
            decision = codec.decode_record(fields["result"], "decision") if "result" in fields else {}
        except PayloadError:
            decision = {"reason": "unreadable"}
        about = str(decision.get("winner") or decision.get("reason") or "")
        rows.append({"state": "unreadable", "method": "", "question": "", **fields, "id": id, "about": about})
    return rows


async def show_vote(console: Console, request: Request) -> Response:
    id, mesh = request.path_params["id"], console.mesh
    vote = await console.read(("vote", id), lambda: mesh.votes.record(id))
    return await console.page(
        request,
        "vote.html",
        title=f"Vote {id}",
        vote=vote,
        role_tasks=role_tasks(vote.fields),
        deadline=deadline_of(vote.fields),
        command=command_line("vote show", id),
        redis=["HGETALL", mesh.keys.ballots(id)],
    )


async def close_vote(console: Console, request: Request) -> Response:
    action_of(request, "cancel")
    id, by = request.path_params["id"], console.by(request)
    if (await console.mesh.votes.record(id)).state != "open":
        return console.done(request, "closed")
    state = await console.mesh.votes.cancel(id, by=by)
    if state == "cancelled":
        await console.mesh.registry.record_act("cancel", vote=id, by=by)
    return console.done(request, "cancelled" if state == "cancelled" else "closed")


async def show_auction(console: Console, request: Request) -> Response:
    id, mesh = request.path_params["id"], console.mesh
    return await console.page(
        request,
        "auction.html",
        title=f"Auction {id}",
        auction=await console.read(("auction", id), lambda: mesh.auctions.record(id)),
        command=command_line("auction show", id),
        redis=["HGETALL", mesh.keys.bids(id)],
    )


async def cancel_auction(console: Console, request: Request) -> Response:
    action_of(request, "cancel")
    id, by = request.path_params["id"], console.by(request)
    reply = (await console.mesh.auctions.cancel(id, by=by)).partition(" ")[0]
    if reply in ("ok", "running"):
        await console.mesh.registry.record_act("cancel", auction=id, by=by)
    return console.done(request, {"ok": "cancelled", "running": "asked"}.get(reply, reply))
