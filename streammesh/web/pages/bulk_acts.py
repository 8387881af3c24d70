"""Bulk actions: a preview of the matching items, then the action itself, which outlives the console."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from streammesh.errors import InvalidPayload
from streammesh.inspection.letter_groups import cause_of, selected_letters
from streammesh.inspection.list_filters import since_text, states_of
from streammesh.inspection.paging import Query
from streammesh.inspection.task_listing import FIELDS
from streammesh.store.shared_reads import SHARED
from streammesh.tasks.record import TaskState
from streammesh.text.commands import command_line
from streammesh.web.console import Console, action_of
from streammesh.web.guard import form_of
from streammesh.web.list_filter import ListFilter
from streammesh.web.previewed import confirmed_ids, marks_of, must_type
from streammesh.wire.option_checks import reject_empty_filters
from streammesh.wire.times import iso

#: The most items of one action. Their marks must fit into a form.
MAX_ITEMS = 100_000
VERBS = {"replay": "Replay dead letters", "remove": "Delete dead letters", "cancel": "Cancel tasks"}
#: The query parameters of a filter, with their command-line options.
_FILTERS = {"state": "--state", "capability": "-c", "cause": "--cause", "until": "--until"}
#: Finds the capability in a filter description, which the CLI writes in the same format.
_CAPABILITY = re.compile(r"(?:^|, )capability ([^\s,]+)")


def _choice(params: dict[str, str]) -> tuple[str, dict[str, str]]:
    """Return the verb and the filters. Raises InvalidPayload."""
    verb, filters = params.get("verb", ""), {name: params[name].strip() for name in _FILTERS if name in params}
    if verb not in VERBS:
        raise InvalidPayload(f"invalid verb {verb!r:.40} for a bulk operation; expected one of: {', '.join(VERBS)}")
    if (foreign := "cause" if verb == "cancel" else "state") in filters:
        raise InvalidPayload(f"the bulk operation {verb} has no filter {foreign}; leave it out")
    reject_empty_filters(filters)
    return verb, filters


def _describe(filters: dict[str, str]) -> str:
    """Describe the filter for the bulk action's record."""
    return ", ".join(f"{name} {text}" for name, text in sorted(filters.items()) if name != "until") or "all"


async def _matches(console: Console, verb: str, filters: dict[str, str]) -> list[tuple[str, Any]]:
    """Return the ID and the item for `BulkActs` of each match. The search stops beyond `MAX_ITEMS`."""
    mesh, capability, until = console.mesh, filters.get("capability"), ListFilter(filters).arguments()["until"]
    matches: AsyncIterator[tuple[str, Any]]
    if verb == "cancel":
        states = [state for state in states_of(filters.get("state", "open"), TaskState) if not state.final]
        query = Query.of("task", FIELDS[:3], states, capability, None, None, None, until, None)
        matches = ((id, id) async for batch in query.batches(mesh.store, mesh.keys) for id in batch)
    else:
        cause = filters.get("cause")
        letters = selected_letters(mesh.dead, cause, since_text(until), capability=capability, payloads=False)
        matches = ((letter.id, letter) async for letter in letters)
    found = []
    async for match in matches:
        found.append(match)
        if len(found) > MAX_ITEMS:
            break
    return found


async def choose(console: Console, request: Request) -> Response:
    """Preview the number of matching items and a few examples."""
    # The cache would keep refreshing every part of the search.
    SHARED.set(None)
    params = {"verb": "replay", **request.query_params, "until": iso(await console.mesh.status.now_ms() + 1)}
    verb, filters = _choice(params)
    found = await _matches(console, verb, filters)
    ids = [id for id, _ in found[:MAX_ITEMS]]
    subcommand = {"replay": "dead replay", "remove": "dead rm", "cancel": "task cancel"}[verb]
    return await console.page(
        request,
        "bulk_preview.html",
        title=VERBS[verb],
        choice={"verb": verb, **filters, "seen": marks_of(ids)},
        words=_describe(filters),
        cause=cause_of(found[0][1]) if found and "cause" in filters else "",
        ids=ids,
        more=len(found) > MAX_ITEMS,
        typed=must_type(len(ids)),
        command=command_line(
            subcommand, options=[word for name in filters for word in (_FILTERS[name], filters[name])]
        ),
        redis=["ZRANGE", console.mesh.keys.bulks(), "0", "-1", "WITHSCORES"],
    )


async def begin(console: Console, request: Request) -> Response:
    """Start the action on the previewed items that still match."""
    form, bulk = dict(form_of(request)), console.mesh.bulk
    verb, filters = _choice(form)
    count, was_seen = confirmed_ids(form, "until")
    items = [item for id, item in await _matches(console, verb, filters) if was_seen(id)]
    if not items:
        return console.done(request, "unmatched", "/bulk")
    start = bulk.cancel if verb == "cancel" else bulk.replay if verb == "replay" else bulk.remove
    id = await start(items, _describe(filters), by=console.by(request))
    console.carry_out(id)
    return console.done(request, "fewer" if len(items) < count else "", f"/bulk/{id}")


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
    named = _CAPABILITY.search(action.choice)
    return await console.page(
        request,
        "bulk_act.html",
        title=f"Bulk action {id}",
        action=action,
        capability=named[1] if named else "",
        command=command_line("bulk show", id),
        redis=["HGETALL", console.mesh.keys.bulk(id)],
    )


async def act(console: Console, request: Request) -> Response:
    action_of(request, "stop")
    stopped = await console.mesh.bulk.stop(request.path_params["id"], by=console.by(request))
    return console.done(request, "stopped" if stopped else "closed")
