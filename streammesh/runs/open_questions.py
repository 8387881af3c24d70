"""Finds the open questions that a run waits for, including those of its children and roles."""

from __future__ import annotations

from typing import NamedTuple

from streammesh.runs.inbox import Question, parse_question
from streammesh.runs.record import RunRecord
from streammesh.runs.run_tree import with_descendants
from streammesh.serialization import codec
from streammesh.store.store import Store
from streammesh.wire.keys import Keys


class AwaitedQuestion(NamedTuple):
    question: Question
    #: Whether its run may have asked an earlier question with the same name.
    repeated: bool
    #: The workflows from the awaiting run down to the run that asks.
    workflows: tuple[str, ...]


async def open_questions(store: Store, keys: Keys, head: RunRecord) -> list[AwaitedQuestion]:
    """Return the questions of a run and of the descendants that it awaits, oldest first."""
    workflows: dict[str, tuple[str, ...]] = {}
    asked: list[tuple[str, str, str]] = []
    async for run, above in with_descendants(store, keys, head):
        workflows[run.id] = above
        asked += [(run.id, path, target) for path, target in run.open.items() if target.startswith("ask ")]
    if not asked:
        return []
    times = await store.commands(("ZSCORE", keys.asks(keys.shard_of(run)), f"{run} {path}") for run, path, _ in asked)
    found = [
        AwaitedQuestion(
            parse_question(run, path, text, since), "repeated" in codec.decode(text.split(" ", 3)[3]), workflows[run]
        )
        for (run, path, text), since in zip(asked, times, strict=True)
        # A question has no time if it is withheld, or was closed after its run was read.
        if since is not None and not isinstance(since, Exception)
    ]
    return sorted(found, key=lambda item: (item.question.since, item.question.id))
