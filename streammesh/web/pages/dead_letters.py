"""Dead letters by cause, and the letters of one cause, to be run again or removed."""

from __future__ import annotations

from functools import partial

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload
from streammesh.inspection.letter_groups import LetterGroup, grouped
from streammesh.tasks.dead_letters import DeadLetter
from streammesh.web.console import Console, unknown_act
from streammesh.web.guard import form_of
from streammesh.wire.text_checks import LONGEST_TEXT, truncated

#: The newest letters that are looked at, and those of one group that a page has.
LOOKED_AT = 300
LIMIT = 100


async def _groups(console: Console) -> tuple[list[LetterGroup], int, int, list[str]]:
    """The groups, how many letters were looked at, how many older ones were not, and keys that cannot be read."""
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
        command=["dead", "ls"],
        redis=["ZRANGE", console.mesh.keys.letters(), "0", "-1", "REV", "WITHSCORES"],
    )


async def show(console: Console, request: Request) -> Response:
    id = request.path_params["id"]
    group = next((one for one in (await _groups(console))[0] if one.id == id), None)
    letters = group.letters[::-1][:LIMIT] if group else ()
    capability = group.capability if group else ""
    payload = await console.read(("payload", id), partial(console.mesh.dead.payload, group.last)) if group else ""
    chosen = ["-c", capability, "--error", group.pattern] if group else []
    return await console.page(
        request,
        "letter_group.html",
        title="Dead letters of one cause",
        group=group,
        letters=letters,
        payload=payload,
        status=200 if group else 404,
        command=["dead", "ls", *chosen],
        acting=["dead", "replay", *chosen] if group else (),
        redis=["XREVRANGE", console.mesh.keys.dead(capability), "+", "-", "COUNT", "10"] if group else (),
    )


async def act(console: Console, request: Request) -> Response:
    """Replay or remove the ticked letters, each by itself; on record it is one act."""
    form = form_of(request)
    verb, places = dict(form).get("act"), [value for name, value in form if name == "letter"]
    if verb not in ("replay", "remove"):
        raise unknown_act(verb)
    if not places:
        raise InvalidPayload("nothing was done: tick the letters that are meant")
    mesh, by = console.mesh, console.by(request)
    done: list[DeadLetter] = []
    refused = "missing"
    try:
        for letter in [_letter(place) for place in places]:
            if verb == "replay":
                said = (await mesh.dead.replay(letter)).partition(" ")[0]
                changed, refused = said == "ok", "unwanted" if said == "unwanted" else refused
            else:
                changed = await mesh.dead.remove(letter)
            done += [letter] * changed
    finally:
        if done:
            ids = truncated(" ".join(one.id for one in done), LONGEST_TEXT)
            count = {"letters": str(len(done))} if len(done) > 1 else {}
            await mesh.registry.record_act(verb, **count, letter=ids, capability=done[0].capability, by=by)
    path = "/dead" if len(done) == len(places) and "last" in dict(form) else None
    word = {"replay": "replayed", "remove": "removed"}[verb]
    return console.done(request, word if len(done) == len(places) else "partly" if done else refused, path)


def _letter(place: str) -> DeadLetter:
    """The place of a letter, as its page has written it: shard, entry, capability, id."""
    shard, entry, capability, id = (place.split(" ", 3) + [""] * 4)[:4]
    return DeadLetter(int(shard) if shard.isdecimal() else 0, capability, entry, id, "", "", "", 0, "", "")
