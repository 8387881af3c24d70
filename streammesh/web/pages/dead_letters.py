"""Dead letters grouped by cause, with replay and delete."""

from __future__ import annotations

from functools import partial

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload
from streammesh.inspection.large_value_sizes import sized_field
from streammesh.inspection.letter_groups import LetterGroup, grouped
from streammesh.tasks.dead_letters import DeadLetter
from streammesh.text.commands import command_line
from streammesh.web.console import Console, unknown_action
from streammesh.web.downloads import download
from streammesh.web.guard import form_of
from streammesh.wire.text_checks import LONGEST_TEXT, truncated

#: How many of the newest dead letters are grouped.
LOOKED_AT = 300
#: How many dead letters a group's page shows.
LIMIT = 100


async def _groups(console: Console) -> tuple[list[LetterGroup], int, int, list[str]]:
    """Return the groups, the number of dead letters read, the number of older ones, and any unreadable keys."""
    letters, older, unreadable = await console.read(
        "letters", lambda: console.mesh.dead.newest(LOOKED_AT, payloads=False), 1.5
    )
    return grouped(letters), len(letters), older, unreadable


async def listing(console: Console, request: Request) -> Response:
    groups, looked_at, older, unreadable = await _groups(console)
    return await console.page(
        request,
        "dead_letters.html",
        title="Dead letters",
        groups=groups,
        older=older,
        looked_at=looked_at,
        unreadable=unreadable,
        command=command_line("dead ls"),
        redis=["ZRANGE", console.mesh.keys.letters(), "0", "-1", "REV", "WITHSCORES"],
    )


async def show(console: Console, request: Request) -> Response:
    id = request.path_params["id"]
    group = next((group for group in (await _groups(console))[0] if group.id == id), None)
    letters = group.letters[::-1][:LIMIT] if group else ()
    capability = group.capability if group else ""
    payload = (
        await console.read(("payload", id), partial(console.mesh.dead._stored_payload, group.last)) if group else ""
    )
    if wanted := request.query_params.get("download"):
        return await download(console.mesh, wanted, [sized_field(payload)])
    filters = ["-c", capability, "--error", group.pattern] if group else []
    return await console.page(
        request,
        "letter_group.html",
        title="Dead letters by cause",
        group=group,
        letters=letters,
        payload=payload,
        status=200 if group else 404,
        command=command_line("dead ls", options=filters),
        acting=command_line("dead replay", options=filters) if group else "",
        redis=["XREVRANGE", console.mesh.keys.dead(capability), "+", "-", "COUNT", "10"] if group else (),
    )


async def act(console: Console, request: Request) -> Response:
    """Replay or delete the selected dead letters one by one, and record them as a single action."""
    form = form_of(request)
    action, references = dict(form).get("act"), [value for name, value in form if name == "letter"]
    if action not in ("replay", "remove"):
        raise unknown_action(action)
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
                refused = reply if reply in ("unwanted", "gateway", "unique", "reused") else refused
            else:
                changed = await mesh.dead.remove(letter)
            done += [letter] * changed
    finally:
        if done:
            ids = truncated(" ".join(letter.id for letter in done), LONGEST_TEXT)
            count = {"letters": str(len(done))} if len(done) > 1 else {}
            await mesh.registry.record_act(action, **count, letter=ids, capability=done[0].capability, by=by)
    path = "/dead" if len(done) == len(references) and "last" in dict(form) else None
    outcome = {"replay": "replayed", "remove": "removed"}[action]
    return console.done(request, outcome if len(done) == len(references) else "partly" if done else refused, path)


def _letter(reference: str) -> DeadLetter:
    """Parse a checkbox value, which holds the shard, stream entry, capability and task ID."""
    shard, entry, capability, id = (reference.split(" ", 3) + [""] * 4)[:4]
    return DeadLetter(int(shard) if shard.isdecimal() else 0, capability, entry, id, "", "", "", 0, "", "")
