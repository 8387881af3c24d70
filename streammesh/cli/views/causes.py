"""Says why tasks and runs do not move, and why a step does not run again."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING

from streammesh.cli.output import Output

if TYPE_CHECKING:
    from streammesh.inspection.run_explain import RunCause
    from streammesh.inspection.task_explain import Cause


async def show_causes(
    out: Output, ids: Sequence[str], explain: Callable[[str], Awaitable[Cause]] | Callable[[str], Awaitable[RunCause]]
) -> None:
    """The cause for each id as soon as it is found; with the id where there are several."""
    for id in ids:
        cause = await explain(id)
        if out.json:
            out.lines([{"id": cause.id, "state": cause.state, "cause": cause.word, "text": cause.text}])
        else:
            prefix = f"{cause.id} " if len(ids) > 1 else ""
            out.line(f"{prefix}{out.state(cause.state)}: {cause.text}")


def unwanted(step: str) -> str:
    """Why a task that was a step of a run does not run again, and the cure. ``step``: the run, and the path in it."""
    run, _, path = step.partition(" ")
    return (
        f"run {run} has gone on or ended without it, and nobody would get its result; do the step again in a new run: "
        f"streammesh run fork {run} --from {path}"
    )
