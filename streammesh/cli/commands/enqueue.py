"""The `enqueue` and `call` commands."""

from __future__ import annotations

import difflib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import datetime
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import shows_progress
from streammesh.cli.exit_codes import Ended, WrongState, code_of
from streammesh.cli.input_files import read_json_records
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION, MOMENT, UNTIL, fields_argument, header_pairs, payload_of, stacked
from streammesh.cli.session import Session, command
from streammesh.cli.task_options import deduplicated, task_options
from streammesh.errors import MeshError, PayloadConflict, ResultTimeout, TaskError
from streammesh.text.commands import command_line
from streammesh.wire.names import check_id

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


#: Number of input lines that are enqueued per call.
BATCH_SIZE = 1000
#: Invalid lines beyond this number are listed without a reason.
MAX_REPORTED_ERRORS = 20


#: The options that `enqueue` and `call` share.
_options = stacked(
    task_options,
    click.argument("capability"),
    fields_argument,
    click.option("-p", "--payload", metavar="JSON|@FILE|-", help="Payload as a JSON object. Fields override it."),
    click.option("--id", metavar="ID", help="Task ID. Enqueueing the same ID twice creates only one task."),
    click.option("--in", "delay", type=DURATION, metavar="DURATION", help="Delay, such as 30s, 5m or 2h."),
    click.option("--at", type=MOMENT, metavar="ISO", help="Do not start before this time."),
    click.option(
        "--deadline", type=UNTIL, metavar="DURATION|ISO", help="Expire the task if it has not finished by then."
    ),
    click.option(
        "--priority",
        type=click.Choice(["high", "normal", "low"]),
        default="normal",
        help="Priority level (default: normal).",
    ),
    click.option("--to", metavar="AGENT", help="Run only on this agent (ID or name)."),
    click.option(
        "--header", "headers", multiple=True, metavar="NAME=VALUE", help="Header for the handler. Repeatable."
    ),
)


@command(unsafe=False, epilog="Example: streammesh enqueue summarize text=@notes.txt sentences:=3 --id notes")
@_options
@click.option("--lines", is_flag=True, help="One task per JSON line, or per item of a JSON array (-p @FILE, or stdin).")
@click.option("--id-from", metavar="FIELD", help="With --lines: use this payload field as each task's ID.")
def enqueue_command(session: Session, lines: bool, id_from: str | None, **options: Any) -> int:
    """Enqueue a task for CAPABILITY and print its ID.

    If the ID exists with the same payload, the ID is printed and no task is added. If it exists with a different
    payload, the exit code is 6.
    """
    deduplicated(options)
    if not lines:
        if id_from:
            raise click.UsageError("--id-from requires --lines; use --id for a single task")
        task = _task_arguments(options)
        return session.run(lambda mesh: _enqueue_one(mesh, session.output, task), unsafe=False)
    if options.pop("fields"):
        raise click.UsageError(
            "--lines cannot be combined with name=value arguments, because --lines reads whole payloads from stdin "
            "or -p @FILE; put those fields into each line"
        )
    if options.pop("id"):
        raise click.UsageError("--lines cannot be combined with --id; use --id-from FIELD")
    source = options.pop("payload") or "-"
    if source != "-" and not source.startswith("@"):
        raise click.UsageError("--lines cannot read an inline payload; use -p @FILE for a file, or -p - for stdin")
    if options.pop("unique") is not None or options.pop("debounce") is not None:
        raise click.UsageError("--lines cannot be combined with --unique or --debounce")
    options["headers"] = header_pairs(options["headers"])
    return session.run(lambda mesh: _enqueue_many(mesh, session.output, source, id_from, options), unsafe=False)


def _task_arguments(options: dict[str, Any]) -> dict[str, Any]:
    if options["delay"] is not None and options["at"] is not None:
        raise click.UsageError("--in cannot be combined with --at; give either a delay or a time")
    options["payload"] = payload_of(options["payload"], options.pop("fields"))
    options["headers"] = header_pairs(options["headers"])
    return options


async def _enqueue_one(mesh: Mesh, out: Output, task: dict[str, Any]) -> int:
    capability, payload = task.pop("capability"), task.pop("payload")
    handle = await mesh.enqueue(capability, payload, **task)
    out.report({"id": handle.id, "created": handle.created}, handle.id)
    if not handle.created:
        state = (await handle.record(large_values=False)).state
        if task["debounce"] is not None:
            out.note(f"merged into an existing debounced task, which is {state}")
        else:
            duplicate = "unique key" if task["unique"] is not None else "ID and payload"
            out.note(f"already {state}: a task with this {duplicate} exists, so no new task was added")
    else:
        await warn_if_unserved(mesh, out, capability, task["delay"] or task["at"])
    return 0


async def warn_if_unserved(mesh: Mesh, out: Output, capability: str, later: float | datetime | None = None) -> None:
    """Warn if no live agent offers the capability, or if it is paused."""
    if later or out.quiet:
        return
    # Read before warning. A Ctrl-C after a warning then interrupts the wait, which reports that the task continues.
    agents = await mesh.agents()
    paused = (await mesh.registry.capabilities([capability]))[capability].get("paused")
    offered = {name for agent in agents for name in agent.capabilities}
    workflows = {name.partition("@")[0] for agent in agents for name in agent.fields.get("workflows", "").split()}
    if capability in workflows - offered:
        out.warn(
            f"{capability} is a workflow, not a capability; start it with `{command_line('run start', capability)}`"
        )
    elif capability not in offered:
        close = difflib.get_close_matches(capability, offered, n=1)
        hint = (
            f"; did you mean {close[0]}? If not," if close else f" (offered: {', '.join(sorted(offered)) or 'none'});"
        )
        out.warn(f"no live agent offers {capability}{hint} the task waits until one does")
    if paused:
        out.warn(f"{capability} is paused by {paused}; the task waits for `{command_line('caps resume', capability)}`")


async def _enqueue_many(mesh: Mesh, out: Output, source: str, id_from: str | None, options: dict[str, Any]) -> int:
    capability = options.pop("capability")
    known = conflicts = total = 0
    bad: list[int] = []
    bad_unit = "line"

    def reject(unit: str, number: int, reason: str) -> None:
        nonlocal bad_unit
        bad_unit = unit
        bad.append(number)
        if len(bad) <= MAX_REPORTED_ERRORS:
            out.warn(f"{unit} {number}: {reason}")

    with _progress(out) as advance:
        parsed = _payloads(source, id_from, reject)
        while chunk := list(islice(parsed, BATCH_SIZE)):
            ids = [str(id) for _, id, _ in chunk] if id_from else None
            verdicts = await mesh.enqueue_many(capability, [payload for _, _, payload in chunk], ids=ids, **options)
            for (position, _, _), verdict in zip(chunk, verdicts, strict=True):
                if isinstance(verdict, PayloadConflict):
                    conflicts += 1
                    out.warn(f"{position}: {verdict}")
                    continue
                known += not verdict.created
                out.item({"id": verdict.id, "created": verdict.created}, verdict.id)
            total += len(chunk)
            advance(len(chunk))
    out.note(f"{total - known - conflicts} enqueued" + (f", {known} already existed" if known else ""))
    if bad:
        raise Ended(
            f"part of the input was not enqueued: {bad_unit} {_ranges(bad)}; fix and resubmit only that part", 2
        )
    if conflicts:
        raise WrongState(
            f"{conflicts} IDs already exist with a different payload; those tasks were not changed. Use new IDs for "
            "the new payloads"
        )
    if total:
        await warn_if_unserved(mesh, out, capability, options["delay"] or options["at"])
    else:
        out.warn("the input is empty")
    return 0


def _ranges(numbers: list[int]) -> str:
    """Format ascending numbers as ranges, such as "4, 7-30"."""
    rows = ([number for _, number in row] for _, row in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]))
    return ", ".join(f"{row[0]}-{row[-1]}" if len(row) > 1 else str(row[0]) for row in rows)


def _payloads(
    source: str, id_from: str | None, reject: Callable[[str, int, str], None]
) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Yield (position, id, payload) for each valid record, and call ``reject`` for each invalid one."""
    from streammesh.serialization import codec

    for unit, number, line in read_json_records(source, "payloads"):
        try:
            payload = codec.decode_object(line, limit=codec.MAX_VALUE_BYTES)
            id = None
            if id_from is not None:
                id = payload.get(id_from)
                id = check_id(
                    str(id) if isinstance(id, int) and not isinstance(id, bool) else id, f"id (field {id_from!r})"
                )
        except MeshError as error:
            reject(unit, number, str(error))
        else:
            yield f"{unit} {number}", id, payload


@contextmanager
def _progress(out: Output) -> Iterator[Callable[[int], None]]:
    """Show progress on stderr, if stderr is a terminal."""
    if not shows_progress(out):
        yield lambda count: None
        return
    from rich.console import Console
    from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

    columns = (SpinnerColumn(), TextColumn("{task.completed:,.0f} enqueued"), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
        row = progress.add_task("", total=None)
        yield lambda count: progress.advance(row, count)


@command(unsafe=False, epilog="Example: streammesh call summarize text='…' --timeout 30s | jq .summary")
@_options
@click.option("--timeout", type=DURATION, metavar="DURATION", help="Exit with 5 after this long. The task continues.")
def call_command(session: Session, timeout: float | None, **options: Any) -> int:
    """Enqueue a task for CAPABILITY, wait for it, and print its result as JSON.

    If the task does not succeed, the reason is printed to stderr and the exit code is 1.
    """
    deduplicated(options)
    task = _task_arguments(options)
    return session.run(lambda mesh: _call(mesh, session.output, task, timeout), unsafe=False)


async def _call(mesh: Mesh, out: Output, task: dict[str, Any], timeout: float | None) -> int:
    capability, payload = task.pop("capability"), task.pop("payload")
    handle = await mesh.enqueue(capability, payload, **task)
    if not handle.created:
        out.note(f"task {handle.id} already exists; waiting for its result")
    else:
        await warn_if_unserved(mesh, out, capability)
    return await await_outcomes(mesh, out, [handle.id], timeout)


async def await_outcomes(mesh: Mesh, out: Output, ids: Sequence[str], timeout: float | None) -> int:
    """Wait for each task and print its outcome. Return the highest exit code, which is 0 if all succeeded."""
    import asyncio

    loop = asyncio.get_running_loop()
    end = None if timeout is None else loop.time() + timeout
    worst = 0
    for id in ids:
        try:
            result = await mesh.task(id).result(None if end is None else max(0.001, end - loop.time()))
        except TaskError as error:
            worst = max(worst, code_of(error))
            message = (
                f"no result after {timeout:g} s; to keep waiting: {command_line('task wait', id)}"
                if isinstance(error, ResultTimeout)
                else str(error)
            )
            state = type(error).__name__.removeprefix("Task").lower()
            state = {"resulttimeout": "open", "notfound": "missing"}.get(state, state)
            if out.json:
                out.lines([{"id": id, "state": state, "error": message}])
            out.bad(f"{id} {out.state(state)}: {message}")
        except asyncio.CancelledError:
            out.note(f"task {id} continues; to keep waiting: {command_line('task wait', id)}")
            raise
        else:
            out.lines([{"id": id, "state": "succeeded", "result": result}]) if out.json else out.result(result)
    return worst
