"""Draw a run's journal as a text tree, a Mermaid flowchart or a Graphviz graph.

An edge leads from an event to the commands that the workflow issued in response, so the longest path accounts for the
run's duration. A step without successors was awaited together with other steps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from streammesh.runs.engine.journal_records import COMMANDS, is_told
from streammesh.text.printable import clean
from streammesh.wire.times import duration

if TYPE_CHECKING:
    from streammesh.inspection.runs.run_history import RunSteps, Step


_COLOURS = {
    "succeeded": "#d7f0d7",
    "fired": "#d7f0d7",
    "received": "#dfe8f7",
    "failed": "#f7d7d7",
    "dead": "#f7d7d7",
    "dropped": "#eeeeee",
    "cancelled": "#eeeeee",
}
_OPEN = "#fff3cd"


@dataclass(frozen=True, slots=True)
class Node:
    """A step in the graph.

    ``key`` is the step's path, or a generated name for a signal or cancellation. ``after`` is the key of its
    predecessor, or an empty string.
    """

    key: str
    after: str
    step: Step

    @property
    def label(self) -> str:
        """Two lines of text: the step's name and its outcome."""
        step = self.step
        name = step.path or f"{step.what} {step.name}".strip()
        details = [step.state]
        if step.seconds is not None:
            details.append(duration(step.seconds))
        if step.attempts > 1:
            details.append(f"{step.attempts} attempts")
        if step.agent:
            details.append(step.agent)
        if step.what == "child":
            details.append(f"run {step.id}")
        if step.error:
            details.append(step.error if len(step.error) < 60 else step.error[:59] + "…")
        return clean(f"{name}\n{' · '.join(details)}", lines=True)


def flow(seen: RunSteps) -> list[Node]:
    """Return the run's steps in journal order, each linked to its predecessor."""
    events = [""]
    event_index: dict[str, int] = {}
    for record in seen.records[1:]:
        if is_told(record):
            events.append(record.get("of") or record.get("path") or f"{record['what']} {len(events)}")
        if record["what"] in COMMANDS:
            event_index.setdefault(record["path"], record["after"])
    outside = iter([key for key in events if key.startswith(("signal ", "cancel "))])
    nodes = []
    for step in seen.steps:
        if step.path:
            after = event_index.get(step.path, 0)
            nodes.append(Node(step.path, events[after] if after < len(events) else "", step))
        elif step.what in ("signal", "cancel"):
            nodes.append(Node(next(outside), "", step))
    return nodes


def tree(title: str, nodes: Sequence[Node]) -> Iterator[str]:
    """Yield the lines of a text tree. A single successor follows an arrow, and several successors are indented."""
    below: dict[str, list[Node]] = {}
    for node in nodes:
        below.setdefault(node.after, []).append(node)

    def marked(siblings: Sequence[Node], indent: str) -> list[tuple[Node, str, str]]:
        marks = ["↓  "] if len(siblings) == 1 else ["├─ "] * (len(siblings) - 1) + ["└─ "]
        return [(node, indent, mark) for node, mark in zip(siblings, marks, strict=True)][::-1]

    yield title
    # A run can have thousands of sequential steps, so avoid recursion and do not indent a single successor.
    stack = marked(below.get("", []), "") if "" in below else []
    while stack:
        node, indent, mark = stack.pop()
        yield indent + mark + node.label.replace("\n", "  ")
        follow = below.get(node.key, [])
        if follow:
            stack += marked(follow, indent + {"├─ ": "│  ", "└─ ": "   ", "↓  ": ""}[mark])


def mermaid(title: str, nodes: Sequence[Node]) -> Iterator[str]:
    """Yield the lines of a Mermaid flowchart."""

    def text(label: str) -> str:
        for character, code in (("#", "#35;"), ('"', "#quot;"), ("<", "#lt;"), (">", "#gt;")):
            label = label.replace(character, code)
        return label.replace("\n", "<br>")

    numbers = {"": "n0", **{node.key: f"n{number}" for number, node in enumerate(nodes, 1)}}
    yield "flowchart TD"
    yield f'  n0(["{text(title)}"])'
    for node in nodes:
        yield f'  {numbers[node.key]}["{text(node.label)}"]'
        yield f"  style {numbers[node.key]} fill:{_COLOURS.get(node.step.state, _OPEN)}"
        if node.after or node.step.path:
            yield f"  {numbers.get(node.after, 'n0')} --> {numbers[node.key]}"


def dot(title: str, nodes: Sequence[Node]) -> Iterator[str]:
    """Yield the lines of a Graphviz digraph."""

    def text(label: str) -> str:
        return '"' + label.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'

    numbers = {"": "n0", **{node.key: f"n{number}" for number, node in enumerate(nodes, 1)}}
    yield "digraph run {"
    yield '  node [shape=box, style="rounded,filled", fillcolor=white, fontname=sans]'
    yield f"  n0 [label={text(title)}, shape=oval]"
    for node in nodes:
        colour = _COLOURS.get(node.step.state, _OPEN)
        yield f'  {numbers[node.key]} [label={text(node.label)}, fillcolor="{colour}"]'
        if node.after or node.step.path:
            yield f"  {numbers.get(node.after, 'n0')} -> {numbers[node.key]}"
    yield "}"
