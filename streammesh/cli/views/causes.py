"""Explain why a task or run is waiting, and why a step cannot be retried."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from streammesh.cli.output import Output
from streammesh.errors import RunNotFound, TaskNotFound
from streammesh.text.commands import command_line

if TYPE_CHECKING:
    from streammesh.inspection.runs.run_explain import RunCause
    from streammesh.inspection.task_explain import Cause


async def show_causes(
    out: Output, ids: Sequence[str], explain: Callable[[str], Awaitable[Cause]] | Callable[[str], Awaitable[RunCause]]
) -> None:
    """Print the cause for each ID as soon as it is known, prefixed with the ID if there are several.

    Raises RunNotFound or TaskNotFound afterwards if an ID is unknown.
    """
    missing = []
    for id in ids:
        try:
            cause = await explain(id)
        except (RunNotFound, TaskNotFound) as error:
            missing.append(error)
            continue
        if out.json:
            out.lines([{"id": cause.id, "state": cause.state, "cause": cause.word, "text": cause.text}])
        else:
            prefix = f"{cause.id} " if len(ids) > 1 else ""
            out.line(f"{prefix}{out.state(cause.state)}: {cause.text}")
    for other in missing[:-1]:
        out.warn(str(other))
    if missing:
        raise missing[-1]


def key_is_taken(holder: str) -> str:
    """Explain why a unique task cannot run again."""
    return (
        f"has the same unique key as task {holder}; try again when that task has ended, and its within= period has "
        "passed if it has one"
    )


def unwanted(step: str) -> str:
    """Explain why a workflow step's task cannot run again. ``step`` is the run ID and the path, joined by a space."""
    run, _, path = step.partition(" ")
    return (
        f"run {run} has continued or finished without it, so its result would be lost; if the run has failed: "
        f"{command_line('run retry', run)}; otherwise see what a new run from the step would repeat: "
        f"{command_line('run fork --dry-run', run, options=['--from', path])}"
    )
