"""Newer Pythons evaluate annotations lazily. An unresolvable name leaves only its own value as plain JSON.

`tests/runs/test_programs.py` runs these tests on each Python.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from streammesh import Mesh
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded

APP = """
from dataclasses import dataclass
from datetime import date
from streammesh import Agent, Run
agent = Agent("a")
{alias}

@dataclass
class Row:
    day: date
    more: {kind}

def step(row: Row, more: {kind}) -> Row: return row

def plain(more: {kind}) -> {kind}: return more

@agent.capability("task")
def task(row: Row, more: {kind}) -> Row: return row

@agent.workflow("flow")
async def flow(run: Run):
    row = await run.call(task, Row(date(2026, 1, 2), [1]), [2])
    row = await run.step(step, row, [3])
    return [row.day.day, row.more, await run.step(plain, [4])]
"""
#: Since which Python, and the parts of the app.
WAYS = {
    "alias": (12, {"alias": "type Rows = list[Missing]", "kind": "Rows"}),
    "generic alias": (12, {"alias": "type Rows[T] = Missing[T]", "kind": "Rows[int]"}),
    "bound": (12, {"alias": "class Box[T: Missing]: ...\nT, = Box.__type_params__", "kind": "T"}),
    "unquoted": (14, {"alias": "", "kind": "Missing[int]"}),
}


@pytest.mark.parametrize("way", WAYS)
async def test_unresolvable_annotation_does_not_stop_other_values_from_being_deserialized(
    mesh: Mesh, serve: Serve, tmp_path: Path, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if sys.version_info < (3, WAYS[way][0]):
        pytest.skip("not applicable: this syntax needs a newer Python")
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / f"{tmp_path.name}.py").write_text(APP.format(**WAYS[way][1]))
    await serve(importlib.import_module(tmp_path.name).agent)
    assert await (await mesh.start("flow")).result(10) == [2, [1], [4]]
