"""Dead letters grouped by cause, with replay and delete."""

from __future__ import annotations

import asyncio

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload
from streammesh.inspection.large_value_sizes import sized_field
from streammesh.inspection.letter_groups import LetterGroup, add_to_group
from streammesh.store.lenient_replies import whole
from streammesh.store.shared_reads import SHARED
from streammesh.tasks.dead_letters import DeadLetter
from streammesh.text.commands import command_line
from streammesh.web.console import Console, action_of
from streammesh.web.downloads import download
from streammesh.web.guard import form_of
from streammesh.wire.text_checks import LONGEST_TEXT, truncated

#: With more dead letters than this, a page counts them once and does not refresh. It must not exceed 500, the number
#: of capabilities that `DeadLetters.newest` covers.
LIVE_UP_TO = 300


async def _groups(console: Console) -> tuple[dict[str, LetterGroup], bool, list[str]]:
    """Return the groups of all dead letters by ID, whether reading them was expensive, and any unreadable keys."""
    mesh, groups = console.mesh, dict[str, LetterGroup]()
    (letters, older, unreadable), names = await asyncio.gather(
        mesh.dead.newest(LIVE_UP_TO, payloads=False),
        mesh.store.commands([("ZCARD", mesh.keys.letters(shard)) for shard in range(mesh.keys.shards)]),
    )
    if final := bool(older) or max(map(whole, names)) > LIVE_UP_TO:
        # The cache would keep refreshing every part of the scan.
        SHARED.set(None)
        async for letter in mesh.dead.letters(payloads=False):
            add_to_group(groups, letter)
    for letter in () if final else letters:
        add_to_group(groups, letter)
    return groups, final, unreadable


async def listing(console: Console, request: Request) -> Response:
    groups, final, unreadable = await _groups(console)
    return await console.page(
        request,
        "dead_letters.html",
        title="Dead letters",
        groups=sorted(groups.values(), key=lambda group: -group.count),
        start=max(0, whole(request.query_params.get("start"))),
        final=final,
        unreadable=unreadable,
        command=command_line("dead ls"),
        redis=["ZRANGE", console.mesh.keys.letters(), "0", "-1", "REV", "WITHSCORES"],
    )


async def show(console: Console, request: Request) -> Response:
    groups, final, _ = await _groups(console)
    group = groups.get(request.path_params["id"])
    capability = group.capability if group else ""
    payload = await console.mesh.dead._stored_payload(group.letters[-1]) if group else ""
    if wanted := request.query_params.get("download"):
        return await download(console.mesh, wanted, [sized_field(payload)])
    filters = ["-c", capability, "--cause", group.id] if group else []
    return await console.page(
        request,
        "letter_group.html",
        title="Dead letters by cause",
        group=group,
        final=final,
        payload=payload,
        command=command_line("dead ls", options=filters) if group else "",
        acting=command_line("dead replay", options=filters) if group else "",
        redis=["XREVRANGE", console.mesh.keys.dead(capability), "+", "-", "COUNT", "10"] if group else (),
    )


async def act(console: Console, request: Request) -> Response:
    """Replay or delete the selected dead letters one by one, and record them as a single action."""
    action = action_of(request, "replay", "remove")
    references = [value for name, value in form_of(request) if name == "letter"]
    if not references:
        raise InvalidPayload("nothing was done: select at least one dead letter")
    mesh, by = console.mesh, console.by(request)
    done: list[DeadLetter] = []
    refused = "missing"
    try:
        for letter in [_letter(reference) for reference in references]:
            if action == "replay":
                reply = (await mesh.dead.replay(letter)).partition(" ")[0]
                changed = reply == "ok"
                refused = reply if reply in ("unwanted", "gateway", "unique", "reused", "message") else refused
            else:
                changed = await mesh.dead.remove(letter)
            done += [letter] * changed
    finally:
        if done:
            ids = truncated(" ".join(letter.id for letter in done), LONGEST_TEXT)
            count = {"letters": str(len(done))} if len(done) > 1 else {}
            await mesh.registry.record_act(action, **count, letter=ids, capability=done[0].capability, by=by)
    outcome = {"replay": "replayed", "remove": "removed"}[action]
    return console.done(request, outcome if len(done) == len(references) else "partly" if done else refused)


def _letter(reference: str) -> DeadLetter:
    """Parse a checkbox value, which holds the shard, stream entry, capability and task ID."""
    shard, entry, capability, id = (reference.split(" ", 3) + [""] * 4)[:4]
    return DeadLetter(int(shard) if shard.isdecimal() else 0, capability, entry, id, "", "", "", 0, "", "")
