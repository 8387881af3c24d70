"""Applies an operator's action to the runs that a filter has matched, for the CLI and the console."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

from streammesh.errors import RunConflict, RunNotFound
from streammesh.runs.record import RunRecord
from streammesh.store.lenient_replies import whole

#: Number of runs that are changed concurrently.
BATCH_SIZE = 100


def belongs_to_parent(run: RunRecord) -> bool:
    """Return whether only its parent may retry the run, because the parent may have handled its failure.

    A child is detached only if every command that started it says so. Earlier releases did not record that.
    """
    starts = run.fields.get("path", "").split()
    return "parent" in run.fields and run.fields.get("detached") != str(len(starts))


async def verdict_of(action: Awaitable[str]) -> str:
    """Return the action's reply, or ``rejected <reason>`` if it raises RunConflict."""
    try:
        return await action
    except RunConflict as error:
        return f"rejected {error}"


async def apply_to_each(
    runs: Sequence[RunRecord], perform: Callable[[RunRecord], Awaitable[str]]
) -> AsyncIterator[tuple[RunRecord, str]]:
    """Yield each run with the `verdict_of` its action, or with 'missing' if the run has expired."""

    async def apply(run: RunRecord) -> str:
        try:
            return await verdict_of(perform(run))
        except RunNotFound:
            return "missing"

    for start in range(0, len(runs), BATCH_SIZE):
        batch = runs[start : start + BATCH_SIZE]
        for outcome in zip(batch, await asyncio.gather(*map(apply, batch)), strict=True):
            yield outcome


async def retry_each(
    runs: Sequence[RunRecord], retry: Callable[[RunRecord], Awaitable[str]]
) -> AsyncIterator[tuple[RunRecord, str]]:
    """Like `apply_to_each`, but a run that `belongs_to_parent` is not retried, and has the verdict 'child'."""
    levels: dict[int, list[RunRecord]] = {}
    for run in runs:
        if belongs_to_parent(run):
            yield run, "child"
        else:
            levels.setdefault(whole(run.fields.get("hops")), []).append(run)
    # Descendants go first. An ancestor's retry may reopen them too, and they would then be reported as unchanged.
    for hops in sorted(levels, reverse=True):
        async for outcome in apply_to_each(levels[hops], retry):
            yield outcome
