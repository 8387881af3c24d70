"""Parses the state transitions in the tables and diagrams of docs/reference/states.md."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

__all__ = ["NOUNS", "Arrow", "arrows", "drawn", "tables"]

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "states.md"
NOUNS = ("task", "run", "vote", "auction", "schedule")
#: (from, to, script)
Arrow = tuple[str, str, str]


def _section(noun: str) -> str:
    found = re.search(rf"^## {noun}s\n(.*?)(?=^## |\Z)", PAGE.read_text(encoding="utf-8"), re.M | re.S | re.I)
    assert found, noun
    return found[1]


@cache
def tables(noun: str) -> list[list[Arrow]]:
    """The tables for one record type, in order. A row yields a transition for each of its states and scripts."""
    found = []
    for table in re.findall(r"^\| from \| to \| script \| when \|\n\|---.*\n((?:\|.*\n)+)", _section(noun), re.M):
        rows = [[re.findall(r"\w+", cell) for cell in row.split("|")[1:4]] for row in table.splitlines()]
        found.append(
            [(a, b, script) for begins, ends, scripts in rows for a in begins for b in ends for script in scripts]
        )
    return found


@cache
def arrows(noun: str) -> frozenset[Arrow]:
    return frozenset(arrow for table in tables(noun) for arrow in table)


def drawn(noun: str) -> set[tuple[str, str]]:
    """The (from, to) pairs in the diagram. An arrow to or from a group counts for each state in the group."""
    found = re.search(r"^```mermaid\nstateDiagram-v2\n(.*?)^```$", _section(noun), re.M | re.S)
    assert found, noun
    groups = {name: inner.split() for name, inner in re.findall(r"state (\w+) \{(.*?)\}", found[1], re.S)}
    lines = re.findall(r"^ +(\S+) --> ([^\s:]+)(?:: .+)?$", found[1], re.M)
    assert len(lines) == found[1].count("-->")
    assert len(lines) == len(set(lines)), "an arrow is there twice"

    def states(word: str) -> list[str]:
        return ["gone"] if word == "[*]" else groups.get(word, [word])

    return {(a, b) for begin, end in lines for a in states(begin) for b in states(end)}
