"""`run cancel`, `run terminate`, `run pause`, `run resume`: steer runs, by their ids or all that match a filter."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import confirmed
from streammesh.cli.commands.runs import run_command as runs
from streammesh.cli.exit_codes import Refused
from streammesh.cli.list_options import since_option, start_of, state_option
from streammesh.cli.output import Output
from streammesh.cli.param_types import header_pairs
from streammesh.cli.session import command

if TYPE_CHECKING:
    from datetime import datetime

    from streammesh.client.mesh import Mesh
    from streammesh.runs.handle import RunHandle
    from streammesh.runs.record import RunRecord


run_command = runs

#: Runs acted on side by side.
PAGE = 100
MANY = "With a filter it acts on each run by itself. After an interruption, type it again: it does the rest."


@dataclass(frozen=True)
class Act:
    """An act on runs: its verb, its outcome in words, the states in which a run can be meant by a filter, and the
    remark on a run that it does not change."""

    verb: str
    done: str
    states: tuple[str, ...]
    unchanged: str = ""


CANCEL = Act("cancel", "asked to stop", ("queued", "running", "parked", "paused", "stuck"))
TERMINATE = Act("terminate", "terminated", CANCEL.states)
PAUSE = Act("pause", "paused", ("queued", "running", "parked"), "it was before")
RESUME = Act("resume", "resumed", ("paused", "stuck"), "there was nothing to resume")


def _acts(act: Act) -> Callable[[Callable[..., Any]], click.Command]:
    """A command for an act, with the options that say on which runs."""
    options = (
        click.argument("ids", metavar="[ID]...", nargs=-1),
        state_option(act.states),
        click.option("--workflow", "-w", metavar="NAME", help="All of this workflow; NAME@2 for one version."),
        click.option(
            "--header", "headers", multiple=True, metavar="NAME=VALUE", help="All with this header; may be repeated."
        ),
        since_option("All that were started in the last so long, or from then on."),
        click.option("--all", "everything", is_flag=True, help=f"All that are {', '.join(act.states)}."),
        click.option("--dry-run", is_flag=True, help="Show which, and do nothing."),
        click.option("--yes", "-y", is_flag=True, help="Do not ask."),
        click.option("--by", default="cli", metavar="WHO", help="Who asks; `run explain` and `run history` show it."),
    )

    def declare(function: Callable[..., Any]) -> click.Command:
        for option in reversed(options):
            function = option(function)
        return command(run_command, epilog=MANY)(function)

    return declare


async def _each(
    mesh: Mesh,
    out: Output,
    act: Act,
    do: Callable[[RunHandle[Any]], Awaitable[str]],
    *,
    ids: tuple[str, ...],
    everything: bool,
    dry_run: bool,
    yes: bool,
    **filters: Any,
) -> None:
    """Act on the runs ``ids``, or on all that match."""
    if bool(ids) == (everything or any(filters.values())):
        raise click.UsageError(
            f"say which to {act.verb}: ids, or a filter (--state --workflow --header --since), or --all"
        )
    if ids:
        await _named(mesh, out, act, do, ids)
        return
    found = await _matching(mesh, act, **filters)
    if dry_run:
        for run in found:
            out.line(run.id)
        out.note(f"{len(found)} would be {act.done}")
    elif not found:
        out.note("no runs are meant")
    else:
        confirmed(act.verb, len(found), "runs", yes)
        await _many(mesh, out, act, do, found)


async def _named(
    mesh: Mesh, out: Output, act: Act, do: Callable[[RunHandle[Any]], Awaitable[str]], ids: tuple[str, ...]
) -> None:
    """One line for each run; RunNotFound at the first that does not exist, Refused when one has ended."""
    refused = []
    for id in ids:
        verdict, _, state = (await do(mesh.run(id))).partition(" ")
        if out.json:
            out.lines([{"id": id, "verdict": verdict, **({"about": state} if state else {})}])
        if verdict == "closed":
            refused.append(f"run {id} has ended already" + (f" ({state})" if state else ""))
        elif not out.json:
            out.line(id)
        if verdict == "unchanged":
            out.note(f"run {id} is {state}: {act.unchanged}")
    if refused:
        raise Refused("; ".join(refused))


async def _matching(
    mesh: Mesh,
    act: Act,
    states: tuple[str, ...],
    workflow: str | None,
    headers: tuple[str, ...],
    since: float | datetime | None,
) -> list[RunRecord]:
    """The runs that match, and on which the act can be done."""
    from streammesh.inspection.list_filters import states_of
    from streammesh.runs.record import RunState

    wanted = states_of(states or "open", RunState) & set(act.states)
    pages = mesh.runlist.every(wanted, workflow, headers=header_pairs(headers), since=await start_of(mesh, since))
    return [run async for page in pages for run in page]


async def _many(
    mesh: Mesh, out: Output, act: Act, do: Callable[[RunHandle[Any]], Awaitable[str]], found: list[RunRecord]
) -> None:
    """A line for each run on which the act was done; those that have ended meanwhile are passed over."""
    from streammesh.errors import RunNotFound

    async def word(id: str) -> str:
        try:
            return await do(mesh.run(id))
        except RunNotFound:
            return "missing"

    done = halted = 0
    for start in range(0, len(found), PAGE):
        some = found[start : start + PAGE]
        for run, said in zip(some, await asyncio.gather(*(word(run.id) for run in some)), strict=True):
            if said == "ok":
                done += 1
                halted += run.state in ("paused", "stuck")
                out.lines([{"id": run.id, "verdict": said}]) if out.json else out.line(run.id)
    out.note(f"{done} {act.done}")
    if act is CANCEL and halted:
        out.note(
            f"{halted} of them are paused or stuck: they stop when they are resumed; `run terminate` ends them now"
        )


@_acts(CANCEL)
async def cancel(mesh: Mesh, out: Output, by: str, **which: Any) -> None:
    """Ask runs to stop: their workflows get a CancelledError, and may clean up."""
    await _each(mesh, out, CANCEL, lambda run: run.cancel(by=by), **which)


@_acts(TERMINATE)
async def terminate(mesh: Mesh, out: Output, by: str, **which: Any) -> None:
    """End runs at once: no more of their code runs, not even to clean up."""
    await _each(mesh, out, TERMINATE, lambda run: run.terminate(by=by), **which)


@_acts(PAUSE)
async def pause(mesh: Mesh, out: Output, by: str, **which: Any) -> None:
    """Let no agent go on with runs until they are resumed; steps that run are finished and remembered."""
    await _each(mesh, out, PAUSE, lambda run: run.pause(by=by), **which)


@_acts(RESUME)
async def resume(mesh: Mesh, out: Output, by: str, **which: Any) -> None:
    """Go on with paused runs, and try stuck ones again."""
    await _each(mesh, out, RESUME, lambda run: run.resume(by=by), **which)
