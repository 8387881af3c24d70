"""Applies an operator's action to the runs that a filter has matched, for the CLI and the console."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence

from streammesh.errors import RunConflict, RunNotFound
from streammesh.runs.record import RunRecord
from streammesh.store.lenient_replies import whole

#: Number of runs that are changed concurrently.
BATCH_SIZE = 100


def belongs_to_parent(run: RunRecord) -> bool:
    """Return whether the run is a child that a bulk retry must skip, because its parent may have handled the failure.

    Detached children are not skipped. A child counts as detached only if every command that started it was detached.
    Earlier releases did not record this, so their children are always skipped.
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
    """Apply ``perform`` to each run, and yield the run with its verdict. An expired run has the verdict 'missing'."""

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
    """Retry each run, and yield it with its verdict. A skipped child (see `belongs_to_parent`) gets 'child'.

    The runs of one key are retried one after the other, oldest first, so that they queue in their original order.
    """
    rounds: dict[tuple[int, int], list[RunRecord]] = {}
    seen = Counter[str]()
    for run in oldest_first(runs):
        if belongs_to_parent(run):
            yield run, "child"
            continue
        # A run with ``turn`` has passed a limit. Without a key, such runs share one line.
        key = run.fields.get("key", "-" if "turn" in run.fields else "")
        # Descendants go first. Otherwise an ancestor's retry could reopen them, and they would count as unchanged.
        rounds.setdefault((seen[key], -whole(run.fields.get("hops"))), []).append(run)
        seen[key] += bool(key)
    for number in sorted(rounds):
        async for outcome in apply_to_each(rounds[number], retry):
            yield outcome


def oldest_first(runs: Iterable[RunRecord]) -> list[RunRecord]:
    """Sort runs by their start. ``arrival`` orders the starts of one millisecond."""
    return sorted(runs, key=lambda run: (run.fields.get("started_at", ""), whole(run.fields.get("arrival"))))
