"""Bulk actions: a preview of the matching items, then the action itself, which outlives the console."""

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
from streammesh.text.commands import command_line
from streammesh.web.console import Console, unknown_action
from streammesh.web.guard import form_of

#: The preview stops counting here and shows "at least".
MAX_COUNTED = 10_000
#: For more matches than this, the user must type the count to confirm.
TYPED_CONFIRMATION_ABOVE = 100
MAX_ITEMS = 1_000_000
#: The maximum number of 1,000-record pages that a task preview reads.
MAX_PREVIEW_PAGES = 50
VERBS = {"replay": "Replay dead letters", "remove": "Delete dead letters", "cancel": "Cancel tasks"}
#: The query parameters that define an action and its filter.
_FIELDS = ("verb", "capability", "cause", "state")
_CAPABILITY = re.compile(r"(?:^|, )capability ([^\s,]+)")


def must_type(count: int) -> bool:
    return count > TYPED_CONFIRMATION_ABOVE


def check_typed_count(form: dict[str, str]) -> None:
    """Raise InvalidPayload unless the form comes from a preview, and the user has typed a large count."""
    counted = form.get("count", "")
    if not counted.isdecimal() or (must_type(int(counted[:9])) and form.get("typed", "").strip() != counted):
        raise InvalidPayload(
            f"nothing was done, because the number of affected items was not confirmed; type the number {counted[:9]} "
            "to confirm"
        )


def _choice(params: dict[str, str]) -> dict[str, str]:
    found = {name: text for name in _FIELDS if (text := params.get(name, "").strip())}
    if found.get("verb") not in VERBS:
        raise InvalidPayload(
            f"invalid verb {found.get('verb')!r:.40} for a bulk operation; expected one of: {', '.join(VERBS)}"
        )
    return found


def _describe(choice: dict[str, str]) -> str:
    """Describe the filter for the bulk action's record."""
    return ", ".join(f"{name} {text}" for name, text in choice.items() if name != "verb") or "all"


def _command(choice: dict[str, str]) -> str:
    """Return the equivalent CLI command."""
    subcommand = {"replay": "dead replay", "remove": "dead rm", "cancel": "task cancel"}[choice["verb"]]
    options = [
        *(["--state", choice["state"]] if "state" in choice else []),
        *(["-c", choice["capability"]] if "capability" in choice else []),
        *(["--error", pattern_of(choice["cause"])] if "cause" in choice else []),
    ]
    return command_line(subcommand, options=options or ["--all"])


async def _letters(console: Console, choice: dict[str, str], limit: int) -> list[DeadLetter]:
    found: list[DeadLetter] = []
    async for letter in console.mesh.dead.letters(choice.get("capability")):
        if "cause" not in choice or cause_of(letter) == choice["cause"]:
            found.append(letter)
            if len(found) == limit:
                break
    return found


async def _tasks(
    console: Console, choice: dict[str, str], limit: int, pages: float = math.inf
) -> tuple[list[str], bool]:
    """Return the IDs of matching unfinished tasks, and whether the list is complete."""
    states = frozenset(state for state in states_of(choice.get("state", "open"), TaskState) if not state.final)
    found: list[str] = []
    async for batch in TaskListing(console.mesh.store, console.mesh.keys).every(states, choice.get("capability")):
        found += batch
        pages -= 1
        if len(found) >= limit or pages < 0:
            return found[:limit], False
    return found, True


async def choose(console: Console, request: Request) -> Response:
    """Preview the number of matching items and a few examples."""
    choice = _choice({"verb": "replay", **request.query_params})
    if choice["verb"] == "cancel":
        ids, complete = await console.read(
            ("choice", *choice.items()), lambda: _tasks(console, choice, MAX_COUNTED, MAX_PREVIEW_PAGES), 5.0
        )
    else:
        letters = await console.read(("choice", *choice.items()), lambda: _letters(console, choice, MAX_COUNTED), 5.0)
        ids, complete = [letter.id for letter in letters], True
    return await console.page(
        request,
        "bulk_preview.html",
        title=VERBS[choice["verb"]],
        choice=choice,
        words=_describe(choice),
        count=len(ids),
        at_least=len(ids) == MAX_COUNTED or not complete,
        typed=must_type(len(ids)),
        examples=list(islice(ids, 10)),
        command=_command(choice),
        redis=["ZRANGE", console.mesh.keys.bulks(), "0", "-1", "WITHSCORES"],
    )


async def begin(console: Console, request: Request) -> Response:
    """Record the items that match now, and start the action."""
    form = dict(form_of(request))
    choice, by = _choice(form), console.by(request)
    check_typed_count(form)
    mesh, description = console.mesh, _describe(choice)
    if choice["verb"] == "cancel":
        id = await mesh.bulk.cancel((await _tasks(console, choice, MAX_ITEMS))[0], description, by=by)
    else:
        letters = await _letters(console, choice, MAX_ITEMS)
        id = await (mesh.bulk.replay if choice["verb"] == "replay" else mesh.bulk.remove)(letters, description, by=by)
    console.carry_out(id)
    return console.done(request, "", f"/bulk/{id}")


async def listing(console: Console, request: Request) -> Response:
    acts = await console.read("bulk acts", console.mesh.bulk.all)
    return await console.page(
        request,
        "bulk_acts.html",
        title="Bulk actions",
        acts=acts,
        command=command_line("bulk ls"),
        redis=["ZRANGE", console.mesh.keys.bulks(), "0", "-1", "WITHSCORES"],
    )


async def show(console: Console, request: Request) -> Response:
    id = request.path_params["id"]
    action = await console.read(("bulk", id), lambda: console.mesh.bulk.get(id))
    return await console.page(
        request,
        "bulk_act.html",
        title=f"Bulk action {id}",
        action=action,
        capability=_capability_of(action),
        command=command_line("bulk show", id),
        redis=["HGETALL", console.mesh.keys.bulk(id)],
    )


def _capability_of(act: BulkAct) -> str:
    """Extract the capability from the filter description, which the CLI writes in the same format. Empty means all."""
    match = _CAPABILITY.search(act.choice)
    return match[1] if match else ""


async def act(console: Console, request: Request) -> Response:
    if (verb := dict(form_of(request)).get("act")) != "stop":
        raise unknown_action(verb)
    stopped = await console.mesh.bulk.stop(request.path_params["id"], by=console.by(request))
    return console.done(request, "stopped" if stopped else "closed")
