"""`enqueue` and `call`: tasks from a shell, one or many, with or without a wait."""

from __future__ import annotations

import difflib
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from datetime import datetime
from itertools import groupby, islice
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import Ended, Refused
from streammesh.cli.input_files import read_json_records
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION, MOMENT, UNTIL, fields_argument, header_pairs, payload_of
from streammesh.cli.session import Session, command
from streammesh.cli.task_options import deduplicated, task_options

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


#: Lines that go into one call.
CHUNK = 1000
#: So many bad lines are told with their reason.
NAMED = 20


def _options(function: Callable[..., Any]) -> Callable[..., Any]:
    """The options that `enqueue` and `call` have in common."""
    for option in reversed(
        [
            click.argument("capability"),
            fields_argument,
            click.option(
                "-p", "--payload", metavar="JSON|@FILE|-", help="The payload, an object; fields are added to it."
            ),
            click.option("--id", metavar="ID", help="Its id; the same id again is the same task."),
            click.option(
                "--in", "delay", type=DURATION, metavar="DURATION", help="Not before so long from now: 30s 5m 2h."
            ),
            click.option("--at", type=MOMENT, metavar="ISO", help="Not before that point in time."),
            click.option(
                "--deadline", type=UNTIL, metavar="DURATION|ISO", help="Expires when it has not finished by then."
            ),
            click.option(
                "--priority",
                type=click.Choice(["high", "normal", "low"]),
                default="normal",
                help="Its lane (default normal).",
            ),
            click.option("--to", metavar="AGENT", help="Only for this agent (id or name)."),
            click.option(
                "--header",
                "headers",
                multiple=True,
                metavar="NAME=VALUE",
                help="Passed to the handler; may be repeated.",
            ),
        ]
    ):
        function = option(function)
    return task_options(function)


@command(unsafe=False, epilog="Example: streammesh enqueue summarize text=@notes.txt sentences:=3 --id notes")
@_options
@click.option("--lines", is_flag=True, help="One task per JSON line, or per item of a JSON array (-p @FILE, or stdin).")
@click.option("--id-from", metavar="FIELD", help="With --lines: the id of each task is this field of its payload.")
def enqueue(session: Session, lines: bool, id_from: str | None, **given: Any) -> int:
    """Enqueue a task for CAPABILITY; prints its id.

    A known id with the same payload prints the same id again; with another payload it is refused (exit 6).
    """
    deduplicated(given)
    if not lines:
        if id_from:
            raise click.UsageError("--id-from is for --lines; use --id for one task")
        task = _task(given)
        return session.run(lambda mesh: _one(mesh, session.output, task), unsafe=False)
    if given.pop("fields"):
        raise click.UsageError("--lines takes its payloads from the input; leave the fields out")
    if given.pop("id"):
        raise click.UsageError("--lines makes many tasks; use --id-from FIELD instead of --id")
    source = given.pop("payload") or "-"
    if source != "-" and not source.startswith("@"):
        raise click.UsageError("--lines reads -p @FILE or -p -, not a payload")
    if given.pop("unique") is not None or given.pop("debounce") is not None:
        raise click.UsageError("--lines makes many tasks; --unique and --debounce are for one")
    given["headers"] = header_pairs(given["headers"])
    return session.run(lambda mesh: _many(mesh, session.output, source, id_from, given), unsafe=False)


def _task(given: dict[str, Any]) -> dict[str, Any]:
    if given["delay"] is not None and given["at"] is not None:
        raise click.UsageError("--in and --at are both given; give one")
    given["payload"] = payload_of(given["payload"], given.pop("fields"))
    given["headers"] = header_pairs(given["headers"])
    return given


async def _one(mesh: Mesh, out: Output, task: dict[str, Any]) -> int:
    capability, payload = task.pop("capability"), task.pop("payload")
    made = await mesh.enqueue(capability, payload, **task)
    if out.json:
        out.object({"id": made.id, "created": made.created})
    else:
        out.line(made.id)
    if not made.created:
        state = (await made.record()).state
        if task["debounce"] is not None:
            out.note(f"it joins a task that waits until no more of them come; that one is {state}")
        else:
            known = (
                "a task has that unique key" if task["unique"] is not None else "the id is known with the same payload"
            )
            out.note(f"already {state}: {known}, no second task was made")
    else:
        await foresee(mesh, out, capability, task["delay"] or task["at"])
    return 0


async def foresee(mesh: Mesh, out: Output, capability: str, later: float | datetime | None = None) -> None:
    """Warn when no agent can do it, or when it is paused."""
    if later or out.quiet:
        return
    agents = await mesh.agents()
    offered = {name for agent in agents for name in agent.capabilities}
    workflows = {name.partition("@")[0] for agent in agents for name in agent.fields.get("workflows", "").split()}
    if capability in workflows - offered:
        out.warn(f"{capability} is a workflow, and no capability: start it by `streammesh run start {capability}`")
    elif capability not in offered:
        close = difflib.get_close_matches(capability, offered, n=1)
        hint = (
            f"; did you mean {close[0]}? If not," if close else f" (offered: {', '.join(sorted(offered)) or 'none'});"
        )
        out.warn(f"no live agent offers {capability}{hint} the task waits until one does")
    paused = (await mesh.registry.capabilities([capability]))[capability].get("paused")
    if paused:
        out.warn(f"{capability} is paused by {paused}; the task waits for `streammesh caps resume {capability}`")


async def _many(mesh: Mesh, out: Output, source: str, id_from: str | None, options: dict[str, Any]) -> int:
    from streammesh.errors import PayloadConflict

    capability = options.pop("capability")
    known = conflicts = total = 0
    bad: list[int] = []
    bad_unit = "line"

    def refuse(unit: str, number: int, why: str) -> None:
        nonlocal bad_unit
        bad_unit = unit
        bad.append(number)
        if len(bad) <= NAMED:
            out.warn(f"{unit} {number}: {why}")

    with _progress(out) as advance:
        parsed = _payloads(source, id_from, refuse)
        while chunk := list(islice(parsed, CHUNK)):
            ids = [str(id) for _, id, _ in chunk] if id_from else None
            verdicts = await mesh.enqueue_many(capability, [payload for _, _, payload in chunk], ids=ids, **options)
            for (position, _, _), verdict in zip(chunk, verdicts, strict=True):
                if isinstance(verdict, PayloadConflict):
                    conflicts += 1
                    out.warn(f"{position}: {verdict}")
                    continue
                known += not verdict.created
                if out.json:
                    out.lines([{"id": verdict.id, "created": verdict.created}])
                else:
                    out.line(verdict.id)
            total += len(chunk)
            advance(len(chunk))
    out.note(f"{total - known - conflicts} enqueued" + (f", {known} known already" if known else ""))
    if bad:
        raise Ended(f"not enqueued: {bad_unit} {_ranges(bad)}; all others are, so give only these once more", 2)
    if conflicts:
        raise Refused(f"{conflicts} ids are known with another payload; nothing was changed for them")
    if total:
        await foresee(mesh, out, capability, options["delay"] or options["at"])
    else:
        out.warn("the input is empty")
    return 0


def _ranges(numbers: list[int]) -> str:
    """Rising numbers as in "4, 7-30"."""
    rows = ([number for _, number in row] for _, row in groupby(enumerate(numbers), lambda one: one[1] - one[0]))
    return ", ".join(f"{row[0]}-{row[-1]}" if len(row) > 1 else str(row[0]) for row in rows)


def _payloads(
    source: str, id_from: str | None, refuse: Callable[[str, int, str], None]
) -> Iterator[tuple[str, str | None, dict[str, Any]]]:
    """Yield (position, id, payload) for each valid record, and call ``refuse`` for each invalid one."""
    from streammesh.errors import MeshError
    from streammesh.serialization import codec
    from streammesh.wire.names import check_id

    for unit, number, line in read_json_records(source, "payloads"):
        try:
            payload = codec.decode_object(line)
            id = None
            if id_from is not None:
                id = payload.get(id_from)
                id = check_id(
                    str(id) if isinstance(id, int) and not isinstance(id, bool) else id, f"field {id_from!r} as an id"
                )
        except MeshError as error:
            refuse(unit, number, str(error))
        else:
            yield f"{unit} {number}", id, payload


def _progress(out: Output) -> Any:
    """A progress bar on stderr, if that is a terminal."""
    if out.quiet or not sys.stderr.isatty():
        return nullcontext(lambda count: None)
    try:
        from rich.console import Console
        from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
    except ImportError:
        return nullcontext(lambda count: None)
    from contextlib import contextmanager

    @contextmanager
    def bar() -> Iterator[Callable[[int], None]]:
        columns = (SpinnerColumn(), TextColumn("{task.completed:,.0f} enqueued"), TimeElapsedColumn())
        with Progress(*columns, console=Console(stderr=True), transient=True) as progress:
            row = progress.add_task("", total=None)
            yield lambda count: progress.advance(row, count)

    return bar()


@command(unsafe=False, epilog="Example: streammesh call summarize text='…' --timeout 30s | jq .summary")
@_options
@click.option("--timeout", type=DURATION, metavar="DURATION", help="Wait at most so long (exit 5; the task goes on).")
def call(session: Session, timeout: float | None, **given: Any) -> int:
    """Enqueue a task for CAPABILITY, wait for it, and print its result as JSON.

    Exits 1 when the task does not succeed, with the reason on stderr.
    """
    deduplicated(given)
    task = _task(given)
    return session.run(lambda mesh: _call(mesh, session.output, task, timeout), unsafe=False)


async def _call(mesh: Mesh, out: Output, task: dict[str, Any], timeout: float | None) -> int:
    capability, payload = task.pop("capability"), task.pop("payload")
    made = await mesh.enqueue(capability, payload, **task)
    if not made.created:
        out.note(f"it is there already; this is the outcome of task {made.id}")
    else:
        await foresee(mesh, out, capability)
    return await await_outcomes(mesh, out, [made.id], timeout)


async def await_outcomes(mesh: Mesh, out: Output, ids: Sequence[str], timeout: float | None) -> int:
    """Wait for tasks in turn and print their outcomes; 0 when all succeeded, else the code of the worst."""
    import asyncio

    from streammesh.cli.exit_codes import code_of
    from streammesh.errors import ResultTimeout, TaskError

    loop = asyncio.get_running_loop()
    end = None if timeout is None else loop.time() + timeout
    worst = 0
    for id in ids:
        try:
            result = await mesh.task(id).result(None if end is None else max(0.001, end - loop.time()))
        except TaskError as error:
            worst = max(worst, code_of(error))
            said = (
                f"no outcome after {timeout:g} s; it goes on: streammesh task wait {id}"
                if isinstance(error, ResultTimeout)
                else str(error)
            )
            state = type(error).__name__.removeprefix("Task").lower()
            state = {"resulttimeout": "open", "notfound": "missing"}.get(state, state)
            if out.json:
                out.lines([{"id": id, "state": state, "error": said}])
            out.bad(f"{id} {out.state(state)}: {said}")
        except asyncio.CancelledError:
            out.note(f"task {id} goes on: streammesh task wait {id}")
            raise
        else:
            out.lines([{"id": id, "state": "succeeded", "result": result}]) if out.json else out.result(result)
    return worst


enqueue_command = enqueue
call_command = call
