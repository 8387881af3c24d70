"""A terminal table cuts long text to the longest start that fits, and measures each character a few times at most."""

from __future__ import annotations

import random

import pytest

from streammesh.cli import output
from streammesh.cli.output import _cut, cells


def test_cut_keeps_the_longest_start_that_fits_before_the_ellipsis() -> None:
    chance = random.Random(1)
    for _ in range(500):
        text, width = "".join(chance.choices("a é山\u0301", k=chance.randint(0, 40))), chance.randint(1, 30)
        starts = [text[:end] + "…" for end in range(len(text)) if cells(text[:end]) < width]
        assert _cut(text, width) == (text if cells(text) <= width else starts[-1])


def test_cut_measures_long_text_once(monkeypatch: pytest.MonkeyPatch) -> None:
    measured = []
    monkeypatch.setattr(output, "cells", lambda text: measured.append(len(text)) or cells(text))
    assert _cut("é" * 2000, 80) == "é" * 79 + "…"
    assert sum(measured) < 2200
