"""A release changes a question that an earlier release has recorded."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.errors import NonDeterminism
from tests.runs.shapes import Function
from tests.runs.world import replayed
from tests.support.eventually import eventually
from tests.support.serving import serving

PARKED_BY_53BAEB4F = Path(__file__).parent / "corpus" / "53baeb4f" / "questions.waiting.jsonl"
ORIGINAL = ("Refund order 7?\nIt arrived damaged.", ["refund", "refuse"])
ANSWER = {"what": "done", "of": "ask.0", "result": "refund"}


def asking(*questions: tuple[str, list[str]], to: str = "") -> Function:
    async def workflow(run: Run, order: int) -> list[str]:
        return [await run.ask(text, options=options, to=to) for text, options in questions]

    return workflow


def journal(*more: dict[str, Any]) -> list[dict[str, Any]]:
    return [*map(json.loads, PARKED_BY_53BAEB4F.read_text().splitlines()), *more]


@pytest.mark.parametrize(
    "question",
    [
        ("Do you want to refund order 7?", ORIGINAL[1]),
        ("Refund order 7?\nIt arrived broken.", ORIGINAL[1]),
        (ORIGINAL[0], ["refuse", "refund", "replace"]),
    ],
)
def test_a_changed_question_is_asked_again_when_its_answer_arrives(question: tuple[str, list[str]]) -> None:
    assert replayed(asking(question, to="finance"), journal()) == ([], [], None)
    records, _, ending = replayed(asking(question, to="finance"), journal(ANSWER))
    assert ([record["path"] for record in records], ending) == (["patched/again ask.0", "ask.1"], None)


def test_a_question_of_an_earlier_release_keeps_its_answer_if_it_gains_a_name_and_data() -> None:
    async def workflow(run: Run, order: int) -> str:
        return await run.ask(ORIGINAL[0], options=ORIGINAL[1], to="finance", name="refund", data=order)

    assert replayed(workflow, journal(ANSWER)) == ([], [], ("succeeded", b'"refund"'))


def test_removing_the_chosen_option_raises_non_determinism_if_the_run_already_used_the_answer() -> None:
    acted = {"what": "call", "path": "pay.0", "name": "pay", "after": 1}
    later = [{**ANSWER, "of": "pay.0"}, {**acted, "path": "pay.1", "after": 2}]
    with pytest.raises(NonDeterminism, match="no longer one of the options"):
        replayed(asking((ORIGINAL[0], ["replace", "refuse"])), journal(ANSWER, acted, *later))


def test_a_run_that_has_acted_on_its_answer_continues_after_a_change_of_text_and_recipient() -> None:
    async def workflow(run: Run, order: int) -> None:
        await run.ask("Pay back order 7?", options=ORIGINAL[1], to="support")
        await run.call("pay")

    assert replayed(workflow, journal(ANSWER, {"what": "call", "path": "pay.0", "name": "pay", "after": 1}))[2] is None


@pytest.mark.anyio
async def test_run_asks_again_if_the_chosen_option_was_removed(mesh: Mesh) -> None:
    def release(question: tuple[str, list[str]]) -> Agent:
        agent = Agent("shop")
        agent.workflow("refund")(asking(question))
        return agent

    async with serving(mesh, release(ORIGINAL)):
        run = await mesh.start("refund", order=7)
        await eventually(mesh.inbox.questions)
    await mesh.inbox.answer(run.id, "refund")
    async with serving(mesh, release(("Replace order 7?", ["replace", "refuse"]))):
        (question,) = await eventually(mesh.inbox.questions)
        assert (question.text, question.options) == ("Replace order 7?", ("replace", "refuse"))
        await mesh.inbox.answer(question, "replace")
        assert await run.result(10) == ["replace"]
