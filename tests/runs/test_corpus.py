"""Journals recorded by earlier releases replay with the current engine.

If a test here fails, open runs would get stuck after an upgrade. Fix the engine, not the journal.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent
from streammesh.errors import InvalidPayload, NonDeterminism
from streammesh.runs.replay import journal_of, read, replay
from streammesh.runs.run import Run
from streammesh.runs.workflow import Workflow
from streammesh.testing.replay import assert_replays
from tests.runs.record import CORPUS, record
from tests.runs.shapes import SHAPES
from tests.runs.world import World

JOURNALS = sorted(CORPUS.glob("*/*.jsonl"))


def shape_of(journal: Path) -> str:
    return journal.stem.partition("-")[0]


def test_every_sample_workflow_has_a_recorded_journal() -> None:
    assert {shape_of(journal) for journal in JOURNALS} >= set(SHAPES)


@pytest.mark.parametrize("journal", JOURNALS, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_a_recorded_journal_still_replays(journal: Path) -> None:
    assert_replays(SHAPES[shape_of(journal)].function, journal, id="r1")


def test_newly_recorded_journals_replay(tmp_path: Path) -> None:
    assert record(tmp_path / "now") >= 2 * len(SHAPES)
    for journal in sorted((tmp_path / "now").iterdir()):
        assert_replays(SHAPES[shape_of(journal)].function, journal, id="r1")


# -- the helper itself


async def changed(run: Run) -> Any:
    total = 0
    for n in range(4):
        total += await run.call("echo" if n < 2 else "other", v=n)
    return total


async def other_end(run: Run) -> Any:
    return await SHAPES["sequence"].function(run) + 1


def journal_of_sequence() -> list[dict[str, Any]]:
    world = World(SHAPES["sequence"], 1)
    _, world.journal[-1]["result"] = world.run()
    return world.journal


def test_assert_replays_reports_the_mismatch_and_its_location(tmp_path: Path) -> None:
    journal = journal_of_sequence()
    with pytest.raises(pytest.fail.Exception, match=r"'echo\.2'|'other'") as told:
        assert_replays(changed, journal)
    assert f"{Path(__file__).name}:" in str(told.value)
    with pytest.raises(pytest.fail.Exception, match="the journal ends with 6, the code with 7"):
        assert_replays(other_end, journal)
    file = tmp_path / "sequence.jsonl"
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        file.write_text("".join(json.dumps(record) + "\n" for record in journal), encoding=encoding)
        assert_replays(SHAPES["sequence"].function, file)
    with pytest.raises(pytest.fail.Exception, match=r"sequence\.jsonl: "):
        assert_replays(changed, file)
    with pytest.raises(NonDeterminism, match="other"):
        replay(Workflow.make("sequence", 1, changed), journal)


def test_assert_replays_fails_if_the_agent_lacks_the_workflow() -> None:
    agent = Agent("tester")
    journal = journal_of_sequence()
    with pytest.raises(pytest.fail.Exception, match="has no workflow sequence; its workflows are: none"):
        assert_replays(agent, journal)
    agent.workflow("sequence")(SHAPES["sequence"].function)
    assert_replays(agent, journal)


def test_malformed_journal_raises_invalid_payload(tmp_path: Path) -> None:
    for text in ("", "[]", '{"what":"call"}', "[1]", '{"start":1}'):
        with pytest.raises(InvalidPayload, match="not a journal"):
            journal_of(text)
    with pytest.raises(InvalidPayload, match="line 2 of the journal"):
        journal_of('{"what":"start"}\nnonsense')
    assert read(JOURNALS[0]) == journal_of(json.dumps(read(JOURNALS[0])))


def test_replay_of_a_vote_or_auction_contacts_no_other_agent() -> None:
    async def asking(run: Run, how: str) -> Any:
        return await (run.vote("which?", ["a", "b"]) if how == "vote" else run.auction("work"))

    for how, step in (("vote", "electorate.0"), ("auction", "work.bidders.0")):
        start = {"what": "start", "workflow": "asking", "version": 1, "input": {"how": how}}
        found = replay(Workflow.make("asking", 1, asking), [start])
        assert (found.ended, found.asks) == ("", (step,))
