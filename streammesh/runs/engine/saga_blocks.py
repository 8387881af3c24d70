"""Finds the commands of the sagas that have run compensations. The journal does not show where a block begins."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, TypedDict

from streammesh.runs.engine.earlier_calls import scope_of


class TaskPosition(NamedTuple):
    """A point in the code of one asyncio task."""

    #: The task's path, and how many tasks it has created.
    task: str
    children: int
    #: How many commands the whole workflow has issued.
    issued: int

    def covers(self, task: str) -> bool:
        """Return whether ``task`` is this task, or descends from a task that it has created since this point."""
        prefix = f"{self.task}." if self.task else ""
        number = task.removeprefix(prefix).partition(".")[0]
        return task == self.task or (task.startswith(prefix) and number.isdecimal() and int(number) >= self.children)


@dataclass(slots=True, eq=False)
class Block:
    """Where a saga's block starts and ends, and where its compensations do."""

    start: TaskPosition
    end: int = 0
    compensations: list[tuple[TaskPosition, int]] = field(default_factory=list)
    failed: bool = False


class CompensatedBlock(TypedDict):
    """The paths of one saga's commands, as the run's record stores them."""

    steps: list[str]
    compensations: list[str]
    #: Whether a compensation has failed.
    failed: bool


@dataclass(slots=True, eq=False)
class _Span:
    start: TaskPosition
    paths: list[str]
    is_compensation: bool = False


def compensated_blocks(
    blocks: Iterable[Block], issued: Iterable[str], given_up: Container[str]
) -> tuple[list[CompensatedBlock], list[str]]:
    """Describe the blocks that have run compensations. ``issued`` are the paths of all commands, in order.

    The second result lists the steps that may lack a compensation: a nested block has succeeded and dropped it, or the
    workflow had ``given_up`` the step before it could register one.
    """
    found: list[CompensatedBlock] = []
    standing: list[str] = []
    edges: dict[int, list[_Span]] = defaultdict(list)
    for block in blocks:
        steps, compensations = list[str]() if block.compensations else standing, list[str]()
        if block.compensations:
            found.append({"steps": steps, "compensations": compensations, "failed": block.failed})
        spans = [(_Span(start, compensations, True), end) for start, end in block.compensations]
        for span, end in [*spans, (_Span(block.start, steps), block.end)]:
            edges[span.start.issued].append(span)
            edges[end].append(span)
    by_task: dict[str, set[_Span]] = defaultdict(set)
    for position, path in enumerate(issued):
        for span in edges.get(position, ()):
            by_task[span.start.task] ^= {span}
        around = [*_spans_around(path, by_task)]
        for span in [span for span in around if span.is_compensation] or around:
            span.paths.append(path)
        if around and path in given_up:
            standing.append(path)
    return found, standing


def _spans_around(path: str, by_task: dict[str, set[_Span]]) -> Iterator[_Span]:
    """Yield the open spans of the task that issued ``path``, and of the tasks that created it within their span."""
    task = scope_of(path)
    if task not in by_task and task.strip("c0123456789.") and not task.startswith("update "):
        # A section hides the task.
        yield from (span for spans in by_task.values() for span in spans)
        return
    yield from by_task.get(task, ())
    while task:
        task, _, number = task.rpartition(".")
        if not number.isdecimal():
            return
        yield from (span for span in by_task.get(task, ()) if int(number) >= span.start.children)
