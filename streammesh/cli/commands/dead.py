"""`dead`: tasks that could not be done. List them, run them again, or remove them."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import BULK, confirmed, follow_act
from streammesh.cli.exit_codes import Missing, Refused
from streammesh.cli.list_options import limit_option, since_option, start_of
from streammesh.cli.output import Output
from streammesh.cli.session import Noun, command
from streammesh.cli.views.causes import unwanted

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh
    from streammesh.tasks.dead_letters import DeadLetter


@click.group("dead", cls=Noun)
def dead_command() -> None:
    """Dead letters: tasks that could not be done, kept until somebody replays or removes them."""


def _filters(function: Callable[..., Any]) -> Callable[..., Any]:
    for option in reversed(
        [
            click.option("--capability", "-c", metavar="NAME", help="Only of this capability (inbox: messages)."),
            click.option("--error", metavar="REGEX", help="Only where this is found in 'reason: error'."),
            since_option(),
        ]
    ):
        function = option(function)
    return function


async def _start(mesh: Mesh, error: str | None, since: float | datetime | None) -> str | None:
    """The ISO time of --since; --error is checked too."""
    if error is not None:
        try:
            re.compile(error)
        except re.error as flaw:
            raise click.UsageError(f"--error {error!r} is no regular expression: {flaw}") from None
    start = await start_of(mesh, since)
    return start.astimezone(UTC).isoformat(timespec="milliseconds")[:-6] if start is not None else None


async def _found(
    mesh: Mesh, ids: tuple[str, ...], capability: str | None, error: str | None, since: float | datetime | None
) -> list[DeadLetter]:
    """The letters that match the ids and filters. Raises Missing for an id without a letter."""
    iso = await _start(mesh, error, since)
    if ids and not (capability or error or since):
        named = [await mesh.dead.letter(id) for id in ids]
        if all(named):
            return [letter for letter in named if letter]
    if not ids:
        return [letter async for letter in mesh.dead.letters(capability, error=error, since=iso)]
    wanted: list[DeadLetter] = []
    absent = set(ids)
    async for letter in mesh.dead.letters(capability, error=error, since=iso):
        if letter.id in ids:
            wanted.append(letter)
            absent.discard(letter.id)
        if not absent:
            break
    if absent:
        missing = ", ".join(id for id in ids if id in absent)
        raise Missing(f"there is no dead letter of {missing}; see `streammesh dead ls`")
    return wanted


def _json(letter: DeadLetter) -> dict[str, Any]:
    from streammesh.cli.views.task_json import decoded

    return {
        "id": letter.id,
        "capability": letter.capability,
        "reason": letter.reason,
        "error": letter.error,
        "attempts": letter.attempts,
        "agent": letter.agent,
        "at": letter.at,
        "payload": decoded(letter.payload),
        "entry": letter.entry,
        "shard": letter.shard,
    }


def _listed(out: Output, letters: list[DeadLetter], now: int) -> None:
    if not out.listed(letters, _json, lambda letter: letter.id) and letters:
        rows = [
            (one.id, one.capability, one.reason, str(one.attempts), out.moment(one.at, now), one.error)
            for one in letters
        ]
        out.table(("ID", "CAPABILITY", "REASON", "ATTEMPTS", "AT", "ERROR"), rows, right=["ATTEMPTS"])


@command(dead_command, looks=True, name="ls")
@_filters
@limit_option(100, 1_000_000)
async def ls(mesh: Mesh, out: Output, limit: int, **filters: Any) -> None:
    """List dead letters, oldest first."""
    capability, error, since = filters["capability"], filters["error"], filters["since"]
    since = await _start(mesh, error, since)
    letters, older, unreadable = await mesh.dead.newest(limit, capability, error=error, since=since)
    _listed(out, letters, await mesh.status.now_ms())
    for key in unreadable:
        out.warn(f"the dead letters in {key} cannot be read: it holds something else; look at it, and DEL it")
    if older and len(letters) == limit:
        filtered = error is not None or since is not None
        word = f"up to {older} older or others" if filtered else f"{older} older ones"
        out.note(f"{word} are not shown; --limit {older + limit} shows all")
    elif not letters:
        out.note("no dead letters")


@command(dead_command, looks=True)
@click.argument("id")
async def show(mesh: Mesh, out: Output, id: str) -> None:
    """Everything about one dead letter."""
    from streammesh.errors import TaskNotFound

    letters = await _found(mesh, (id,), None, None, None)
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
                ("payload", letter.payload),
                ("detail", detail),
            ]
        )


def _choice(function: Callable[..., Any]) -> Callable[..., Any]:
    for option in reversed(
        [
            click.argument("ids", metavar="[ID]...", nargs=-1),
            click.option("--all", "everything", is_flag=True, help="All of them (that pass the filters)."),
            click.option("--dry-run", is_flag=True, help="Show which, and do nothing."),
            click.option("--yes", "-y", is_flag=True, help="Do not ask."),
        ]
    ):
        function = option(function)
    return _filters(function)


async def _chosen(
    mesh: Mesh, out: Output, verb: str, ids: tuple[str, ...], everything: bool, dry_run: bool, yes: bool, **filters: Any
) -> list[DeadLetter]:
    """The letters to act upon: shown and confirmed first, unless single ids were named."""
    if not ids and not everything and not any(value is not None for value in filters.values()):
        raise click.UsageError(f"say which to {verb}: ids, a filter (--capability --error --since), or --all")
    letters = await _found(mesh, ids, **filters)
    if dry_run:
        _listed(out, letters, await mesh.status.now_ms())
        out.note(f"{len(letters)} would be {verb}ed" if verb == "replay" else f"{len(letters)} would be removed")
        return []
    if not ids and letters:
        confirmed(verb, len(letters), "dead letters", yes)
    if not letters:
        out.note("no dead letters are meant")
    return letters


async def _carried_out(
    mesh: Mesh, out: Output, verb: str, letters: list[DeadLetter], ids: tuple[str, ...], **filters: Any
) -> AsyncIterator[tuple[str, str]]:
    """Act on each letter; gives its id and the outcome. Those of a filter are one bulk act, which is done also when
    this command ends before."""
    if ids:
        for letter in letters:
            if verb == "replay":
                yield letter.id, await mesh.dead.replay(letter)
            else:
                yield letter.id, "ok" if await mesh.dead.remove(letter) else "missing"
    elif letters:
        choice = ", ".join(f"{name} {value}" for name, value in filters.items() if value is not None) or "all"
        begin = mesh.bulk.replay if verb == "replay" else mesh.bulk.remove
        async for one in follow_act(mesh, out, await begin(letters, choice, by="cli"), len(letters)):
            yield one


@command(dead_command, epilog=BULK)
@_choice
async def replay(mesh: Mesh, out: Output, **choice: Any) -> None:
    """Run dead tasks again: same id, same payload, a fresh budget."""
    letters = await _chosen(mesh, out, "replay", **choice)
    refused, done = [], 0
    async for id, said in _carried_out(mesh, out, "replay", letters, **_of_letters(choice)):
        word, _, more = said.partition(" ")
        if word == "ok":
            done += 1
            out.lines([{"id": id, "verdict": word}]) if out.json else out.line(id)
        else:
            why = {
                "open": f"is {more}",
                "message": "is a message: only who sent it can send it again",
                "unwanted": unwanted(more),
            }
            refused.append(f"{id} ({why.get(word, 'was taken away meanwhile')})")
    if refused:
        raise Refused(f"not replayed: {', '.join(refused)}")
    if letters:
        out.note(f"{done} replayed")


@command(dead_command, epilog=BULK)
@_choice
async def rm(mesh: Mesh, out: Output, **choice: Any) -> None:
    """Remove dead letters for good."""
    letters = await _chosen(mesh, out, "remove", **choice)
    removed = 0
    async for id, word in _carried_out(mesh, out, "remove", letters, **_of_letters(choice)):
        if word == "ok":
            removed += 1
            out.lines([{"id": id, "verdict": "removed"}]) if out.json else out.line(id)
    if letters:
        out.note(f"{removed} removed")


def _of_letters(choice: dict[str, Any]) -> dict[str, Any]:
    """The options that say which letters are meant."""
    return {name: choice[name] for name in ("ids", "capability", "error", "since")}
