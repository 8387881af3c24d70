"""Acts on all that match: first how many those are, then the act, which goes on without this console."""

from __future__ import annotations

import math
import re
from itertools import islice

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload
from streammesh.inspection.letter_groups import cause_of, pattern_of
from streammesh.inspection.list_filters import states_of
from streammesh.inspection.task_listing import TaskListing
from streammesh.tasks.bulk_acts import BulkAct
from streammesh.tasks.dead_letters import DeadLetter
from streammesh.tasks.record import TaskState
from streammesh.web.console import Console, unknown_act
from streammesh.web.guard import form_of

#: The preview counts so many, and then says "at least".
COUNTED = 10_000
#: Of more than so many a person types the number, before anything is done.
UNTYPED = 100
#: The most things of one act.
MOST = 1_000_000
#: The pages of 1,000 records that a preview of tasks reads at most.
PREVIEWED = 50
VERBS = {"replay": "Run dead tasks again", "remove": "Remove dead letters", "cancel": "Cancel tasks"}
#: The fields of a choice, as its page names them.
_FIELDS = ("verb", "capability", "cause", "state")
_CAPABILITY = re.compile(r"(?:^|, )capability ([^\s,]+)")


def _choice(said: dict[str, str]) -> dict[str, str]:
    found = {name: text for name in _FIELDS if (text := said.get(name, "").strip())}
    if found.get("verb") not in VERBS:
        raise InvalidPayload(f"verb {found.get('verb')!r:.40} is not usable; expected {', '.join(VERBS)}")
    return found


def _words(choice: dict[str, str]) -> str:
    """Which things are meant, as records tell it."""
    return ", ".join(f"{name} {text}" for name, text in choice.items() if name != "verb") or "all"


def _command(choice: dict[str, str]) -> list[str]:
    """The command that does the same."""
    words = {"replay": ["dead", "replay"], "remove": ["dead", "rm"], "cancel": ["task", "cancel"]}[choice["verb"]]
    options = [
        *(["--state", choice["state"]] if "state" in choice else []),
        *(["-c", choice["capability"]] if "capability" in choice else []),
        *(["--error", pattern_of(choice["cause"])] if "cause" in choice else []),
    ]
    return [*words, *(options or ["--all"])]


async def _letters(console: Console, choice: dict[str, str], most: int) -> list[DeadLetter]:
    found: list[DeadLetter] = []
    async for one in console.mesh.dead.letters(choice.get("capability")):
        if "cause" not in choice or cause_of(one) == choice["cause"]:
            found.append(one)
            if len(found) == most:
                break
    return found


async def _tasks(
    console: Console, choice: dict[str, str], most: int, pages: float = math.inf
) -> tuple[list[str], bool]:
    """The ids of unfinished tasks that match, and whether those are all."""
    states = frozenset(one for one in states_of(choice.get("state", "open"), TaskState) if not one.final)
    found: list[str] = []
    async for some in TaskListing(console.mesh.store, console.mesh.keys).every(states, choice.get("capability")):
        found += some
        pages -= 1
        if len(found) >= most or pages < 0:
            return found[:most], False
    return found, True


async def choose(console: Console, request: Request) -> Response:
    """How many match, and some of them: nothing is done yet."""
    choice = _choice({"verb": "replay", **request.query_params})
    if choice["verb"] == "cancel":
        ids, complete = await console.read(
            ("choice", *choice.items()), lambda: _tasks(console, choice, COUNTED, PREVIEWED), 5.0
        )
    else:
        letters = await console.read(("choice", *choice.items()), lambda: _letters(console, choice, COUNTED), 5.0)
        ids, complete = [one.id for one in letters], True
    return await console.page(
        request,
        "bulk_preview.html",
        title=VERBS[choice["verb"]],
        choice=choice,
        words=_words(choice),
        count=len(ids),
        at_least=len(ids) == COUNTED or not complete,
        typed=len(ids) > UNTYPED,
        some=list(islice(ids, 10)),
        command=_command(choice),
        redis=["ZRANGE", console.mesh.keys.bulks(), "0", "-1", "WITHSCORES"],
    )


async def begin(console: Console, request: Request) -> Response:
    """Note all that match by now, and begin."""
    form = dict(form_of(request))
    choice, by = _choice(form), console.by(request)
    counted = form.get("count", "")
    if not counted.isdecimal() or (int(counted[:9]) > UNTYPED and form.get("typed", "").strip() != counted):
        raise InvalidPayload(f"nothing was done: type the number {counted[:9]} to say that you mean so many")
    mesh, words = console.mesh, _words(choice)
    if choice["verb"] == "cancel":
        id = await mesh.bulk.cancel((await _tasks(console, choice, MOST))[0], words, by=by)
    else:
        letters = await _letters(console, choice, MOST)
        id = await (mesh.bulk.replay if choice["verb"] == "replay" else mesh.bulk.remove)(letters, words, by=by)
    console.carry_out(id)
    return console.done(request, "", f"/bulk/{id}")


async def listing(console: Console, request: Request) -> Response:
    acts = await console.read("bulk acts", console.mesh.bulk.all)
    return await console.page(
        request,
        "bulk_acts.html",
        title="Bulk acts",
        acts=acts,
        command=["bulk", "ls"],
        redis=["ZRANGE", console.mesh.keys.bulks(), "0", "-1", "WITHSCORES"],
    )


async def show(console: Console, request: Request) -> Response:
    id = request.path_params["id"]
    one = await console.read(("bulk", id), lambda: console.mesh.bulk.get(id))
    return await console.page(
        request,
        "bulk_act.html",
        title=f"Bulk act {id}",
        one=one,
        capability=_capability_of(one),
        command=["bulk", "show", id],
        redis=["HGETALL", console.mesh.keys.bulk(id)],
    )


def _capability_of(act: BulkAct) -> str:
    """The capability whose tasks were chosen, '' for all; the words of the choice say it, also of a command."""
    said = _CAPABILITY.search(act.choice)
    return said[1] if said else ""


async def act(console: Console, request: Request) -> Response:
    if (verb := dict(form_of(request)).get("act")) != "stop":
        raise unknown_act(verb)
    stopped = await console.mesh.bulk.stop(request.path_params["id"], by=console.by(request))
    return console.done(request, "stopped" if stopped else "closed")
