"""`run`: durable runs from a shell: start them, see their progress and their waits, signal them, end them."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import Ended, Refused, code_of
from streammesh.cli.list_options import limit_option, since_option, start_of, state_option
from streammesh.cli.output import Output
from streammesh.cli.param_types import DURATION, UNTIL, fields_argument, header_pairs, json_of, payload_of
from streammesh.cli.session import Noun, command

if TYPE_CHECKING:
    from datetime import datetime

    from streammesh.client.mesh import Mesh
    from streammesh.inspection.run_explain import RunCause
    from streammesh.inspection.run_history import RunSteps
    from streammesh.runs.handle import RunHandle
    from streammesh.runs.record import RunRecord
    from streammesh.wire.option_checks import OnConflict


HEADS = ("RUN", "STATE", "WORKFLOW", "ACTIVATION", "AGENT", "STARTED", "")
STATES = ("queued", "running", "parked", "paused", "stuck", "succeeded", "failed", "cancelled")


@click.group("run", cls=Noun)
def run_command() -> None:
    """Runs: workflows that no crash can stop. Start them, look into them, signal them, end them."""


@command(
    run_command,
    unsafe=False,
    epilog='Example: streammesh run start digest folder=docs --id digest-17 --signal \'approved={"by":"ada"}\' --wait',
)
@click.argument("workflow")
@fields_argument
@click.option("-p", "--payload", metavar="JSON|@FILE|-", help="The input, an object; fields are added to it.")
@click.option("--id", metavar="ID", help="Its id; two starts with one id make one run.")
@click.option(
    "--version", type=click.IntRange(1), default=1, metavar="N", help="The version of the workflow (default 1)."
)
@click.option(
    "--on-conflict",
    type=click.Choice(["attach", "fail", "replace", "again"]),
    default="attach",
    help="When there is a run of that id: attach to it (the default), fail (exit 6), end it and begin anew (replace), "
    "or begin anew only if it has ended (again).",
)
@click.option(
    "--signal", "signals", multiple=True, metavar="NAME=JSON", help="A signal that it finds waiting; may be repeated."
)
@click.option("--in", "delay", type=DURATION, metavar="DURATION", help="Not before so long from now: 30s 5m 2h.")
@click.option("--deadline", type=UNTIL, metavar="DURATION|ISO", help="Cancelled when it has not ended by then.")
@click.option(
    "--header", "headers", multiple=True, metavar="NAME=VALUE", help="For `run ls --header`; may be repeated."
)
@click.option("--retention", type=DURATION, metavar="DURATION", help="Keep it for so long after its end.")
@click.option("--wait", "waits", is_flag=True, help="Wait for its end and print its result.")
@click.option(
    "--timeout", type=DURATION, metavar="DURATION", help="With --wait: at most so long (exit 5; the run goes on)."
)
async def start(
    mesh: Mesh,
    out: Output,
    workflow: str,
    fields: tuple[str, ...],
    payload: str | None,
    id: str | None,
    version: int,
    on_conflict: OnConflict,
    signals: tuple[str, ...],
    delay: float | None,
    deadline: float | datetime | None,
    headers: tuple[str, ...],
    retention: float | None,
    waits: bool,
    timeout: float | None,
) -> int:
    """Start a run of WORKFLOW; prints its id."""
    if timeout is not None and not waits:
        raise click.UsageError("--timeout is for --wait; add --wait, or leave it out")
    first = [_signal(one) for one in signals]
    handle = await mesh.start(
        workflow,
        payload_of(payload, fields),
        id=id,
        version=version,
        on_conflict=on_conflict,
        signals=first,
        delay=delay,
        deadline=deadline,
        headers=header_pairs(headers),
        retention=retention,
    )
    if not handle.created:
        state = (await handle.head()).state
        out.note(f"already {state}: there is a run of that id, no second one was made")
        if first:
            out.note("the signals were sent to it")
    else:
        await _foresee(mesh, out, workflow, version)
    if waits:
        return await _outcome(mesh, out, handle, timeout)
    if out.json:
        out.object({"id": handle.id, "created": handle.created})
    else:
        out.line(handle.id)
    return 0


def _signal(said: str) -> tuple[str, Any]:
    """``NAME=JSON``, or NAME alone for null."""
    from streammesh.serialization import codec

    name, sign, text = said.partition("=")
    if not name:
        raise click.UsageError(f"--signal {said!r} is no signal; expected NAME=JSON, such as approved=true")
    return name, codec.decode(text, what=f"payload of signal {name!r}") if sign else None


async def _foresee(mesh: Mesh, out: Output, workflow: str, version: int) -> None:
    """Warn when no agent can execute it."""
    from streammesh.inspection.run_listing import offered_by

    if out.quiet:
        return
    offered = {name for agent in await mesh.agents() for name in offered_by(agent)}
    wanted = workflow if version == 1 else f"{workflow}@{version}"
    if wanted not in offered:
        others = ", ".join(sorted(offered)) or "none"
        out.warn(
            f"no live agent has version {version} of {workflow} (there are: {others}). The run waits until one does."
        )


@command(
    run_command,
    looks=True,
    name="ls",
    epilog="Looks at the last 1,000 runs that were started. All that are queued, running, paused or stuck are found.",
)
@state_option(STATES)
@click.option("--status", multiple=True, type=click.Choice([*STATES, "open"]), hidden=True, deprecated="Use --state.")
@click.option("--workflow", "-w", metavar="NAME", help="Only of this workflow; NAME@2 for one version.")
@click.option(
    "--header", "headers", multiple=True, metavar="NAME=VALUE", help="Only with this header; may be repeated."
)
@since_option("Only those that were started in the last so long, or from then on.")
@limit_option()
async def ls(
    mesh: Mesh,
    out: Output,
    states: tuple[str, ...],
    status: tuple[str, ...],
    workflow: str | None,
    headers: tuple[str, ...],
    since: float | datetime | None,
    limit: int,
) -> None:
    """List runs, newest first."""
    from streammesh.inspection.list_filters import LOOKED_AT, states_of
    from streammesh.runs.record import RunState

    states += status
    wanted, start = states_of(states or None, RunState), await start_of(mesh, since)
    listed = await mesh.runlist.runs(wanted, workflow, limit, start, headers=header_pairs(headers))
    if out.json:
        from streammesh.cli.views.run import listed_json

        out.lines(map(listed_json, await mesh.runlist.with_waits(listed.runs)))
    elif out.quiet:
        for head in listed.runs:
            out.line(head.id)
    elif listed.runs:
        now = await mesh.status.now_ms()
        out.table(
            HEADS, [_row(out, head, now) for head in await mesh.runlist.with_waits(listed.runs)], right=["ACTIVATION"]
        )
    else:
        out.note("no runs" + (" in that state" if states else "; start one: streammesh run start WORKFLOW"))
    if len(listed.runs) == limit:
        out.note(f"the newest {limit}; --limit shows more")
    elif not listed.complete:
        out.note(f"of the last {LOOKED_AT:,} that were started; there may be more")


def _row(out: Output, head: RunRecord, now: int) -> tuple[str, ...]:
    from streammesh.inspection.run_listing import stream_of

    about = head.fields.get("error", "")
    if head.state == "paused":
        about = f"by {head.fields.get('paused', '?')}"
    elif head.state == "parked":
        about = f"begins {out.moment(head.fields['begins'], now)}" if "begins" in head.fields else _waits(head, now)
    agent = head.fields.get("agent", "") if head.state != "parked" else ""
    return (
        head.id,
        head.state,
        stream_of(head),
        head.fields.get("attempt", "-"),
        agent or "-",
        out.moment(head.fields.get("started_at"), now),
        about,
    )


def _waits(head: RunRecord, now: int) -> str:
    """The waits of a parked run in one line."""
    from streammesh.errors import MeshError
    from streammesh.inspection.run_waits import in_words, waited, waits_of_head

    try:
        waits = waits_of_head(head)
    except MeshError:
        # Somebody has spoiled this one; the others are listed.
        return "its waits cannot be read"
    if waits and waits[0].kind == "idle":
        return f"nothing that could come [{waits[0].name}]"
    return in_words([waited(wait, now) for wait in waits])


@command(
    run_command,
    looks=True,
    epilog="Indented steps belong to a task of the workflow (gather, TaskGroup); TOOK includes the wait for an agent.",
)
@click.argument("id")
@limit_option(1000, 1_000_000, "The newest steps, at most.")
@click.option(
    "--depth", type=click.IntRange(0, 20), default=0, show_default=True, help="Also its children, so far down."
)
async def show(mesh: Mesh, out: Output, id: str, limit: int, depth: int) -> None:
    """The steps of a run, who did them, and what it and each open step are waiting for."""
    from streammesh.cli.views.run import run_json, show_run

    now = await mesh.status.now_ms()
    shown: dict[str, dict[str, Any]] = {}
    async for seen, cause, whys in _with_children(mesh, id, depth, set()):
        if out.json:
            one = shown[seen.head.id] = run_json(seen, cause, limit, whys)
            # Parents come first.
            parent = shown.get(seen.head.fields.get("parent", "")) if seen.head.id != id else None
            if parent is not None:
                parent.setdefault("children", []).append(one)
        else:
            if seen.head.id != id and not out.quiet:
                out.line()
            show_run(out, seen, cause, now, limit, whys)
    if out.json:
        out.object(shown[id])


#: The most open tasks for which the cause of their wait is shown.
_EXPLAINED = 30


async def _with_children(
    mesh: Mesh, id: str, depth: int, met: set[str]
) -> AsyncIterator[tuple[RunSteps, RunCause, dict[str, str]]]:
    """A run with its cause and the causes of its open tasks, then its children, each followed by its own."""
    from streammesh.errors import RunNotFound, TaskNotFound
    from streammesh.inspection.run_explain import RunExplainer
    from streammesh.inspection.run_history import RunHistory
    from streammesh.inspection.task_explain import TaskExplainer

    met.add(id)
    seen = await RunHistory(mesh.store, mesh.keys).read(id)
    whys: dict[str, str] = {}
    for wait in [wait for wait in seen.waits if wait.kind == "call"][:_EXPLAINED]:
        with contextlib.suppress(TaskNotFound):
            whys[wait.path] = (await TaskExplainer(mesh.store, mesh.keys).explain(wait.id)).text
    yield seen, await RunExplainer(mesh.store, mesh.keys).judge(seen), whys
    for step in seen.steps if depth else ():
        if step.what == "child" and step.id not in met:
            # One may be gone, after its retention.
            with contextlib.suppress(RunNotFound):
                async for one in _with_children(mesh, step.id, depth - 1, met):
                    yield one


@command(run_command, looks=True)
@click.argument("ids", metavar="ID...", nargs=-1, required=True)
async def explain(mesh: Mesh, out: Output, ids: tuple[str, ...]) -> None:
    """Why a run does not move, or what became of it: one line."""
    from streammesh.cli.views.causes import show_causes
    from streammesh.inspection.run_explain import RunExplainer

    await show_causes(out, ids, RunExplainer(mesh.store, mesh.keys).explain)


@command(run_command, looks=True, epilog="The same as: redis-cli LRANGE '{mesh}:journal:ID' 0 -1")
@click.argument("id")
async def history(mesh: Mesh, out: Output, id: str) -> None:
    """The journal of a run, one record a line."""
    from streammesh.cli.views.run import record_row

    handle = mesh.run(id)
    await handle.head()
    records = await handle.history()
    if out.json:
        out.lines(records)
    else:
        rows = [(str(number), *record_row(out, record)) for number, record in enumerate(records)]
        out.table(("", "AT", "WHAT", ""), rows, right=[""])


@command(run_command, epilog="Example: streammesh run signal digest-17 approved by=ada --signal-id approval-of-ada")
@click.argument("id")
@click.argument("name")
@fields_argument
@click.option(
    "-p", "--payload", metavar="JSON|@FILE|-", help="The payload, any JSON (an object, where fields are added)."
)
@click.option(
    "--signal-id", default="", metavar="ID", help="The id of this signal: a second one with it changes nothing."
)
async def signal(
    mesh: Mesh, out: Output, id: str, name: str, fields: tuple[str, ...], payload: str | None, signal_id: str
) -> None:
    """Send a signal to a run; it keeps it until its workflow asks for it."""
    from streammesh.inspection.run_waits import signals_of

    value: Any = None
    if fields:
        value = payload_of(payload, fields)
    elif payload is not None:
        value = json_of(payload, "payload")
    run = mesh.run(id)
    # The signal wakes the run, so look before.
    names = signals_of(await run.head())
    word = await run.signal(name, value, id=signal_id)
    if out.json:
        out.object({"id": id, "signal": name, "verdict": word})
    if word == "closed":
        raise Refused(f"run {id} has ended already; nobody would read the signal")
    if not out.json:
        out.line(id)
    if word == "duplicate":
        out.note(f"a signal with the id {signal_id} had been accepted before; nothing was changed")
    elif names and name not in names:
        out.note(f"run {id} waits for {', '.join(names)}, and keeps {name} until its workflow asks for it")


@command(run_command, epilog="Example: streammesh run update cart-17 add item=lamp")
@click.argument("id")
@click.argument("name")
@fields_argument
@click.option("-p", "--payload", metavar="JSON|@FILE|-", help="Its arguments, an object; fields are added to it.")
@click.option("--update-id", metavar="ID", help="The id of this update: the same id again is the same update.")
@click.option("--timeout", type=DURATION, metavar="DURATION", help="Wait at most so long (exit 5; the update goes on).")
async def update(
    mesh: Mesh,
    out: Output,
    id: str,
    name: str,
    fields: tuple[str, ...],
    payload: str | None,
    update_id: str | None,
    timeout: float | None,
) -> None:
    """Ask a live workflow, and print its answer; exits 1 when it refuses."""
    answer = await mesh.run(id).update(name, payload_of(payload, fields), id=update_id, timeout=timeout)
    out.object({"id": id, "update": name, "answer": answer}) if out.json else out.result(answer)


@command(run_command)
@click.argument("id")
@click.option("--timeout", type=DURATION, metavar="DURATION", help="Wait at most so long (exit 5; the run goes on).")
async def wait(mesh: Mesh, out: Output, id: str, timeout: float | None) -> int:
    """Wait for the end of a run and print its result; exits 1 when it did not succeed."""
    return await _outcome(mesh, out, mesh.run(id), timeout)


async def _outcome(mesh: Mesh, out: Output, handle: RunHandle[Any], timeout: float | None) -> int:
    import asyncio

    from streammesh.errors import ResultTimeout, RunCancelled, RunFailed
    from streammesh.inspection.run_explain import RunExplainer

    id = handle.id
    try:
        result = await handle.result(timeout)
    except ResultTimeout:
        cause = await RunExplainer(mesh.store, mesh.keys).explain(id)
        said = f"no outcome after {timeout:g} s, {cause.state}: {cause.text}"
        if cause.state != "stuck":
            said += f"; it goes on: streammesh run wait {id}"
        if out.json:
            out.object({"id": id, "state": cause.state, "error": said})
        raise Ended(f"run {id}: {said}", 5) from None
    except (RunFailed, RunCancelled) as error:
        state = "failed" if isinstance(error, RunFailed) else "cancelled"
        if out.json:
            out.object({"id": id, "state": state, "error": str(error)})
        out.bad(f"{id} {out.state(state)}: {error}")
        return code_of(error)
    except asyncio.CancelledError:
        out.note(f"run {id} goes on: streammesh run wait {id}")
        raise
    out.object({"id": id, "state": "succeeded", "result": result}) if out.json else out.result(result)
    return 0


@command(run_command)
@click.argument("id", metavar="ID")
@click.option("--after", metavar="CURSOR", default="", help="Go on behind this place, as --json shows it.")
async def stream(mesh: Mesh, out: Output, id: str, after: str) -> int:
    """Show what a run and its steps give out, until it has ended: texts as they come, other values as JSON."""
    from streammesh.cli.follow import chunks

    return await chunks(out, mesh.run(id), after)
