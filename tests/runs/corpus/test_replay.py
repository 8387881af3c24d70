"""Journals that releases recorded replay at every prefix. If one fails, fix the engine: see README.md."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pytest

from streammesh.runs.replay import journal_of, replay, replay_every_prefix
from tests.runs.corpus.workflows import agent

JOURNALS = sorted(Path(__file__).parent.glob("*/*.jsonl*"))
ENGINE_MARKS = {
    "cancel-passed-on",
    "cancelled-first",
    "keeps-signals",
    "undo-after-calls",
    "undo-as-step",
    "undo-as-stored",
    "undo-checked",
    "undo-fits",
    "undo-in-closed-generators",
    "undo-of-a-module-as-step",
    "undo-without-result",
}


def read(path: Path) -> list[dict]:
    content = path.read_bytes()
    return journal_of((gzip.decompress(content) if path.suffix == ".gz" else content).decode())


@pytest.mark.parametrize("path", JOURNALS, ids=lambda path: f"{path.parent.name}/{path.name.partition('.jsonl')[0]}")
def test_recorded_journal_replays_when_truncated_after_any_record(path: Path) -> None:
    journal = read(path)
    run = json.loads(path.with_name("index.json").read_text())[path.name.removesuffix(".gz")]
    result = replay_every_prefix(agent.workflows[journal[0]["workflow"]], journal, **run)
    assert result.remark == ""
    assert result.ended == journal[-1].get("state", "") if journal[-1]["what"] == "end" else not result.ended
    # The engine may note that an open run keeps an old behavior, but it must not repeat or add any work.
    assert [asked for asked in result.asks if not asked.startswith("unpatched/")] == []


def test_recorded_journals_cover_every_sample_workflow_and_every_engine_compatibility_marker() -> None:
    records = [record for path in JOURNALS for record in read(path)]
    assert {record["name"] for record in records if record["what"] == "patched"} >= ENGINE_MARKS | {"made", "unfit"}
    assert {record["workflow"] for record in records if record["what"] == "start"} == set(agent.workflows) - {"double"}


def test_a_replay_skips_the_mark_that_earlier_releases_wrote_into_a_wide_fork() -> None:
    journal = read(Path(__file__).parent / "c2b8cee7" / "concurrent-fork.jsonl")
    count = journal[0]["fork"]["records"]
    mark = {"what": "patched", "path": "resend/", "name": "a wide retry or fork, which needs a newer agent", "after": 0}
    marked = [*journal[:count], mark, *journal[count:]]
    assert replay(agent.workflows["concurrent"], marked, id="concurrent-fork").ended == "succeeded"
