"""The `dead` commands, which list, replay and remove dead letters."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import BULK, confirmed, follow_act
from streammesh.cli.exit_codes import Missing, WrongState
from streammesh.cli.list_options import cause_option, full_option, limit_option, start_of, time_option
from streammesh.cli.output import Output
from streammesh.cli.param_types import stacked
from streammesh.cli.session import Noun, command
from streammesh.cli.views.causes import key_is_taken, unwanted
from streammesh.errors import TaskNotFound
from streammesh.text.commands import command_line
from streammesh.wire.gateway_calls import FINAL_CALL

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.tasks.dead_letters import DeadLetter


@click.group("dead", cls=Noun)
def dead_command() -> None:
    """Inspect, replay and remove dead letters.

    A dead letter is a task that failed permanently. It is kept until you replay or remove it.
    """


_filters = stacked(
    click.option("--capability", "-c", metavar="NAME", help="Filter by capability. Use inbox for messages."),
    click.option("--error", metavar="REGEX", help="Filter by a regular expression on 'reason: error'."),
    cause_option,
    time_option("--since", "Only entries within this duration or since this time."),
    time_option("--until", "Only entries older than this."),
)


async def _search_of(mesh: Mesh, filters: dict[str, Any]) -> dict[str, Any]:
    """Validate the filters, and return those that are set as arguments of `selected_letters`."""
    from streammesh.inspection.list_filters import since_text

    try:
        re.compile(filters.get("error") or "")
    except re.error as problem:
        raise click.UsageError(f"--error {filters['error']!r} is not a valid regular expression: {problem}") from None
    times = {name: since_text(await start_of(mesh, filters.get(name))) for name in ("since", "until")}
    return {name: value for name, value in (filters | times).items() if value}


async def _find_letters(mesh: Mesh, ids: tuple[str, ...], payloads: bool, **filters: Any) -> list[DeadLetter]:
    """Return the dead letters that match the IDs and filters. Raises Missing if an ID has no dead letter."""
    from streammesh.inspection.letter_groups import selected_letters

    search = await _search_of(mesh, filters)
    if ids and not search:
        named = [await mesh.dead.letter(id) for id in ids]
        if all(named):
            return [letter for letter in named if letter]
    matches = selected_letters(mesh.dead, payloads=payloads, **search)
    if not ids:
        return [letter async for letter in matches]
    wanted: list[DeadLetter] = []
    absent = set(ids)
    async for letter in matches:
        if letter.id in ids:
            wanted.append(letter)
            absent.discard(letter.id)
        if not absent:
            break
    if absent:
        missing = ", ".join(id for id in ids if id in absent)
        raise Missing(f"there is no dead letter for {missing}; see `{command_line('dead ls')}`")
    return wanted


def _json(letter: DeadLetter) -> dict[str, Any]:
    from streammesh.cli.views.task_json import decoded
    from streammesh.inspection.letter_groups import cause_id_of

    return {
        "id": letter.id,
        "capability": letter.capability,
        "reason": letter.reason,
        "error": letter.error,
        "cause_id": cause_id_of(letter),
        "attempts": letter.attempts,
        "agent": letter.agent,
        "at": letter.at,
        "payload": decoded(letter.payload),
        "entry": letter.entry,
        "shard": letter.shard,
    }


def _print_letters(out: Output, letters: list[DeadLetter], now: int) -> None:
    from streammesh.inspection.letter_groups import cause_id_of

    if not out.listed(letters, _json, lambda letter: letter.id) and letters:
        rows = [
            (
                letter.id,
                letter.capability,
                letter.reason,
                str(letter.attempts),
                out.moment(letter.at, now),
                cause_id_of(letter),
                letter.error,
            )
            for letter in letters
        ]
        out.table(("ID", "CAPABILITY", "REASON", "ATTEMPTS", "AT", "CAUSE", "ERROR"), rows, right=["ATTEMPTS"])


@command(dead_command, looks=True, name="ls")
@_filters
@limit_option(100, 1_000_000)
async def ls(mesh: Mesh, out: Output, limit: int, **filters: Any) -> None:
    """List dead letters, oldest first."""
    search = await _search_of(mesh, filters)
    if search.keys() & {"cause", "until"}:
        letters = sorted(await _find_letters(mesh, (), out.json, **filters), key=lambda letter: letter.at)
        letters, older, unreadable = letters[-limit:], max(0, len(letters) - limit), list[str]()
    else:
        letters, older, unreadable = await mesh.dead.newest(limit, **search)
    _print_letters(out, letters, await mesh.status.now_ms())
    for key in unreadable:
        out.warn(f"the dead letters in {key} cannot be read because the key has the wrong type; inspect it and DEL it")
    if older and len(letters) == limit:
        filtered = search.keys() & {"error", "since"}
        hidden = f"up to {older} older or non-matching entries" if filtered else f"{older} older entries"
        out.note(f"{hidden} are not shown; --limit {older + limit} shows all")
    elif not letters:
        out.note("no dead letters")


@command(dead_command, looks=True)
@click.argument("id")
@full_option
async def show(mesh: Mesh, out: Output, id: str, full: bool) -> None:
    """Show a dead letter with its payload and traceback."""
    from streammesh.cli.views.task_json import shown
    from streammesh.serialization.large_reference import reference_in

    letters = await _find_letters(mesh, (id,), True)
    if full:
        letters = [replace(letter, payload=await mesh.queue.values.inline(letter.payload)) for letter in letters]
    now = await mesh.status.now_ms()
    try:
        detail = (await mesh.queue.record(id)).fields.get("error_detail", "")
    except TaskNotFound:
        detail = ""
    for letter in letters:
        if out.json:
            out.object({**_json(letter), "detail": detail})
            continue
        out.pairs(
            [
                ("id", letter.id),
                ("capability", letter.capability),
                ("reason", letter.reason),
                ("error", letter.error),
                ("attempts", letter.attempts),
                ("agent", letter.agent),
                ("at", out.moment(letter.at, now)),
                ("payload", shown(out, large) if (large := reference_in(letter.payload)) else letter.payload),
                ("detail", detail),
            ]
        )


_selection_options = stacked(
    _filters,
    click.argument("ids", metavar="[ID]...", nargs=-1),
    click.option("--all", "everything", is_flag=True, help="Select all dead letters that match the filters."),
    click.option("--dry-run", is_flag=True, help="List the matching dead letters without changing them."),
    click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation."),
)


async def _select_letters(
    mesh: Mesh, out: Output, verb: str, ids: tuple[str, ...], everything: bool, dry_run: bool, yes: bool, **filters: Any
) -> list[DeadLetter]:
    """Return the selected dead letters, asking for confirmation unless they were selected by ID."""
    if not ids and not everything and not any(value is not None for value in filters.values()):
        raise click.UsageError(
            f"select the dead letters to {verb}: give their IDs, a filter (such as --capability or --cause), or --all"
        )
    letters = await _find_letters(mesh, ids, dry_run and out.json, **filters)
    if dry_run:
        _print_letters(out, letters, await mesh.status.now_ms())
        out.note(f"{len(letters)} would be {verb}ed" if verb == "replay" else f"{len(letters)} would be removed")
        return []
    if not ids and letters:
        confirmed(verb, len(letters), "dead letters", yes)
    if not letters:
        out.note("no dead letters match")
    return letters


async def _apply(
    mesh: Mesh, out: Output, verb: str, letters: list[DeadLetter], options: dict[str, Any], keep_records: bool = True
) -> AsyncIterator[tuple[str, str]]:
    """Replay or remove the dead letters, and yield each ID and outcome.

    A filter starts a bulk operation, which completes even if this command exits.
    """
    if options["ids"]:
        for letter in letters:
            if verb == "replay":
                yield letter.id, await mesh.dead.replay(letter)
            else:
                yield letter.id, await mesh.dead._remove(letter, keep_records)
    elif letters:
        names = ("capability", "error", "cause", "since", "until")
        choice = ", ".join(f"{name} {options[name]}" for name in names if options[name] is not None) or "all"
        if verb == "replay":
            act = await mesh.bulk.replay(letters, choice, by="cli")
        else:
            act = await mesh.bulk.remove(letters, choice, by="cli", keep_records=keep_records)
        async for outcome in follow_act(mesh, out, act, len(letters)):
            yield outcome


@command(dead_command, epilog=BULK)
@_selection_options
async def replay(mesh: Mesh, out: Output, **choice: Any) -> None:
    """Run dead tasks again, with the same ID and payload and a new retry budget."""
    letters = await _select_letters(mesh, out, "replay", **choice)
    refused, done = [], 0
    async for id, reply in _apply(mesh, out, "replay", letters, choice):
        verdict, _, detail = reply.partition(" ")
        if verdict == "ok":
            done += 1
            out.item({"id": id, "verdict": verdict}, id)
        else:
            reasons = {
                "open": f"is {detail}",
                "message": "is a message, which only its sender can resend",
                "unwanted": unwanted(detail),
                "unique": key_is_taken(detail),
                "gateway": FINAL_CALL,
                "reused": "its ID now belongs to another task; try again when that task's record has expired",
            }
            refused.append(f"{id} ({reasons.get(verdict, 'was removed in the meantime')})")
    if refused:
        raise WrongState(f"these dead letters were not replayed: {', '.join(refused)}")
    if letters:
        out.note(f"{done} replayed")


@command(dead_command, epilog=BULK)
@_selection_options
@click.option(
    "--free-records/--keep-records",
    default=None,
    help="Also delete the task records, whose IDs then stop deduplicating. The default is to keep them until they "
    "expire, unless Redis is full.",
)
async def rm(mesh: Mesh, out: Output, free_records: bool | None, **choice: Any) -> None:
    """Remove dead letters permanently."""
    if free_records is None and (free_records := await _is_full(mesh)):
        out.note("Redis is full, so the task records are deleted too; --keep-records keeps them")
    keep_records = not free_records
    letters = await _select_letters(mesh, out, "remove", **choice)
    removed = kept = 0
    async for id, verdict in _apply(mesh, out, "remove", letters, choice, keep_records):
        if verdict != "missing":
            removed += 1
            kept += verdict == "ok kept"
            out.item({"id": id, "verdict": "removed"}, id)
    if kept:
        out.note(f"{kept} of the task records were kept, because other work needs them; see `streammesh prune --help`")
    if letters:
        out.note(f"{removed} removed")


async def _is_full(mesh: Mesh) -> bool:
    prefixes = map(mesh.keys.prefix, range(mesh.keys.shards))
    return any([await mesh.store.headroom(prefix).check() for prefix in prefixes])
