"""An agent remembers a bounded number of runs, and compares a forgotten run again."""

from __future__ import annotations

from types import SimpleNamespace

from streammesh.agent.runs import compared_runs
from streammesh.runs.engine.replay_cursor import NOTHING_COMPARED


def test_the_least_recently_left_run_is_forgotten(monkeypatch):
    monkeypatch.setattr(compared_runs, "MAX_RUNS", 2)
    runs = compared_runs.ComparedRuns()
    for consumed, id in enumerate("abac"):
        runs.remember(SimpleNamespace(id=id, start=SimpleNamespace(life="l", generation=0), consumed=consumed))
    assert [*map(runs.position, "abc")] == [("l", 0, 2), NOTHING_COMPARED, ("l", 0, 3)]
