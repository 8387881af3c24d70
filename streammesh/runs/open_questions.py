"""Finds the open questions that a run waits for, including those of its children."""

from __future__ import annotations

from typing import NamedTuple

from streammesh.runs.inbox import Question, parse_question
from streammesh.runs.record import RunRecord
from streammesh.serialization import codec
from streammesh.store.lenient_replies import fields_of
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
    heads = [head]
    while heads:
        children: dict[str, tuple[str, ...]] = {}
        for run in heads:
            workflows[run.id] = (*workflows.get(run.id, ()), run.workflow)
            for path, target in run.open.items():
                if target.startswith("ask "):
                    asked.append((run.id, path, target))
                elif target.startswith("child ") and not target.endswith(" detached"):
                    children[target.split(" ")[1]] = workflows[run.id]
        workflows |= children
        replies = await store.commands(("HGETALL", keys.run(child)) for child in children) if children else []
        heads = [RunRecord(child, fields_of(reply)) for child, reply in zip(children, replies, strict=True)]
    if not asked:
        return []
    times = await store.commands(("ZSCORE", keys.asks(keys.shard_of(run)), f"{run} {path}") for run, path, _ in asked)
    found = [
        AwaitedQuestion(
            parse_question(run, path, text, since), "repeated" in codec.decode(text.split(" ", 3)[3]), workflows[run]
        )
        for (run, path, text), since in zip(asked, times, strict=True)
        # A question has no time if it was closed after its run was read.
        if since is not None and not isinstance(since, Exception)
    ]
    return sorted(found, key=lambda item: (item.question.since, item.question.id))
