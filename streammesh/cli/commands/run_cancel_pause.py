"""The `run cancel`, `run terminate`, `run pause`, `run resume` and `run retry` commands, which take IDs or a filter."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.bulk_prompt_and_progress import confirmed
from streammesh.cli.commands.runs import run_command as runs
from streammesh.cli.exit_codes import WrongState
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

#: Number of runs that are changed concurrently.
BATCH_SIZE = 100
FILTER_EPILOG = "With a filter, each run is changed separately. If the command is interrupted, run it again."


@dataclass(frozen=True)
class RunAction:
    """An operation on runs.

    ``verb`` and ``done`` appear in messages, ``states`` are the states that a filter can match, and ``unchanged`` is
    the notice for a run on which the operation has no effect.
    """

    verb: str
    done: str
    states: tuple[str, ...]
    unchanged: str = ""


CANCEL = RunAction("cancel", "asked to stop", ("queued", "running", "parked", "paused", "stuck"))
TERMINATE = RunAction("terminate", "terminated", CANCEL.states)
PAUSE = RunAction("pause", "paused", ("queued", "running", "parked"), "nothing to pause")
RESUME = RunAction("resume", "resumed", ("paused", "stuck"), "nothing to resume")
RETRY = RunAction("retry", "retried", ("failed",), "nothing to retry")


def _action_command(action: RunAction) -> Callable[[Callable[..., Any]], click.Command]:
    """Return a decorator that declares the command for ``action``, with the options that select runs."""
    options = (
        click.argument("ids", metavar="[ID]...", nargs=-1),
        state_option(action.states),
        click.option("--workflow", "-w", metavar="NAME", help="Filter by workflow. Use NAME@2 for one version."),
        click.option("--header", "headers", multiple=True, metavar="NAME=VALUE", help="Filter by header. Repeatable."),
        since_option("Only runs started within this duration or since this time."),
        click.option(
            "--all", "everything", is_flag=True, help=f"Select all runs in these states: {', '.join(action.states)}."
        ),
        click.option("--dry-run", is_flag=True, help="List the matching runs without changing them."),
        click.option("--yes", "-y", is_flag=True, help="Do not ask for confirmation."),
        click.option("--by", default="cli", metavar="WHO", help="Name shown by `run explain` and `run history`."),
    )

    def declare(function: Callable[..., Any]) -> click.Command:
        for option in reversed(options):
            function = option(function)
        return command(run_command, epilog=FILTER_EPILOG)(function)

    return declare


async def _apply(
    mesh: Mesh,
    out: Output,
    action: RunAction,
    perform: Callable[[RunHandle[Any]], Awaitable[str]],
    *,
    ids: tuple[str, ...],
    everything: bool,
    dry_run: bool,
    yes: bool,
    **filters: Any,
) -> None:
    """Apply the action to the runs in ``ids``, or to all runs that match the filters."""
    if bool(ids) == (everything or any(filters.values())):
        raise click.UsageError(
            f"select the runs to {action.verb} by IDs, a filter (--state --workflow --header --since) or --all"
        )
    if ids:
        await _apply_to_ids(mesh, out, action, perform, ids)
        return
    found = await _matching(mesh, action, **filters)
    if dry_run:
        for run in found:
            out.line(run.id)
        out.note(f"{len(found)} would be {action.done}")
    elif not found:
        out.note("no runs match")
    else:
        confirmed(action.verb, len(found), "runs", yes)
        await _apply_to_matches(mesh, out, action, perform, found)


async def _apply_to_ids(
    mesh: Mesh,
    out: Output,
    action: RunAction,
    perform: Callable[[RunHandle[Any]], Awaitable[str]],
    ids: tuple[str, ...],
) -> None:
    """Print one line per run. Raise RunNotFound at the first unknown ID, and WrongState if any run has finished."""
    refused = []
    for id in ids:
        verdict, _, state = (await perform(mesh.run(id))).partition(" ")
        if out.json:
            out.lines([{"id": id, "verdict": verdict, **({"about": state} if state else {})}])
        if verdict == "closed":
            refused.append(f"run {id} has already finished" + (f" ({state})" if state else ""))
        elif not out.json:
            out.line(id)
        if verdict == "unchanged":
            out.note(f"run {id} is {state}: {action.unchanged}")
    if refused:
        raise WrongState("; ".join(refused))


async def _matching(
    mesh: Mesh,
    action: RunAction,
    states: tuple[str, ...],
    workflow: str | None,
    headers: tuple[str, ...],
    since: float | datetime | None,
) -> list[RunRecord]:
    """Return the runs that match the filters and are in a state that allows the action."""
    from streammesh.inspection.list_filters import states_of
    from streammesh.runs.record import RunState

    wanted = states_of(states or action.states, RunState) & set(action.states)
    pages = mesh.runlist.every(wanted, workflow, headers=header_pairs(headers), since=await start_of(mesh, since))
    return [run async for page in pages for run in page]


async def _apply_to_matches(
    mesh: Mesh,
    out: Output,
    action: RunAction,
    perform: Callable[[RunHandle[Any]], Awaitable[str]],
    found: list[RunRecord],
) -> None:
    """Print one line per changed run, skipping runs that have finished in the meantime."""
    from streammesh.errors import RunConflict, RunNotFound

    refused: list[str] = []

    async def verdict_for(id: str) -> str:
        try:
            return await perform(mesh.run(id))
        except RunNotFound:
            return "missing"
        except RunConflict as error:
            out.warn(str(error))
            refused.append(id)
            return "refused"

    done = halted = 0
    for start in range(0, len(found), BATCH_SIZE):
        batch = found[start : start + BATCH_SIZE]
        for run, verdict in zip(batch, await asyncio.gather(*(verdict_for(run.id) for run in batch)), strict=True):
            if verdict == "ok":
                done += 1
                halted += run.state in ("paused", "stuck")
                out.lines([{"id": run.id, "verdict": verdict}]) if out.json else out.line(run.id)
    out.note(f"{done} {action.done}")
    if action is CANCEL and halted:
        out.note(f"{halted} of them are paused or stuck and stop only when resumed; `run terminate` ends them now")
    if refused:
        raise WrongState(f"{len(refused)} of {len(found)} runs could not be {action.done}")


@_action_command(CANCEL)
async def cancel(mesh: Mesh, out: Output, by: str, **selection: Any) -> None:
    """Cancel runs. The workflow gets CancelledError and can clean up."""
    await _apply(mesh, out, CANCEL, lambda run: run.cancel(by=by), **selection)


@_action_command(TERMINATE)
async def terminate(mesh: Mesh, out: Output, by: str, **selection: Any) -> None:
    """Terminate runs immediately, without running cleanup code."""
    await _apply(mesh, out, TERMINATE, lambda run: run.terminate(by=by), **selection)


@_action_command(PAUSE)
async def pause(mesh: Mesh, out: Output, by: str, **selection: Any) -> None:
    """Pause runs. Steps in progress finish, and their results are recorded."""
    await _apply(mesh, out, PAUSE, lambda run: run.pause(by=by), **selection)


@_action_command(RESUME)
async def resume(mesh: Mesh, out: Output, by: str, **selection: Any) -> None:
    """Resume paused or stuck runs."""
    await _apply(mesh, out, RESUME, lambda run: run.resume(by=by), **selection)


@_action_command(RETRY)
async def retry(mesh: Mesh, out: Output, by: str, **selection: Any) -> None:
    """Continue failed runs under their IDs. Successful steps do not run again."""
    await _apply(mesh, out, RETRY, lambda run: run.retry(by=by), **selection)
