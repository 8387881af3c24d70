"""Parses the tables of state transitions.

streammesh/lua/README.md names the scripts that make each transition, and docs/reference/states.md says when it happens.
"""

from __future__ import annotations

import re
from functools import cache
from itertools import product
from pathlib import Path

__all__ = ["NOUNS", "Arrow", "arrows", "explained", "tables"]

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "streammesh" / "lua" / "README.md"
STATES = ROOT / "docs" / "reference" / "states.md"
NOUNS = ("task", "run", "vote", "auction", "schedule")
#: (from, to, script)
Arrow = tuple[str, str, str]


def _tables(page: Path, noun: str, last_column: str) -> list[list[list[list[str]]]]:
    """The tables under the heading of one record type. Each cell of each row is a list of words."""
    section = re.search(rf"^#+ {noun}s\n(.*?)(?=^#|\Z)", page.read_text(encoding="utf-8"), re.M | re.S | re.I)
    assert section, noun
    found = re.findall(rf"^\| From \| To \| {last_column} \|\n\|---.*\n((?:\|.*\n)+)", section[1], re.M)
    assert found, noun
    return [[[re.findall(r"\w+", cell) for cell in row.split("|")[1:4]] for row in one.splitlines()] for one in found]


@cache
def tables(noun: str) -> list[list[Arrow]]:
    """The README's tables for one record type, in order. A row yields a transition for each state and script."""
    return [
        [arrow for begins, ends, scripts in rows for arrow in product(begins, ends, scripts)]
        for rows in _tables(SCRIPTS, noun, "Scripts")
    ]


@cache
def arrows(noun: str) -> frozenset[Arrow]:
    return frozenset(arrow for table in tables(noun) for arrow in table)


def explained(noun: str) -> set[tuple[str, str]]:
    """The (from, to) pairs in the manual."""
    return {
        pair for rows in _tables(STATES, noun, "When") for begins, ends, _ in rows for pair in product(begins, ends)
    }
