"""A release can reword a question while runs are waiting for its answer."""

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
def test_answer_is_accepted_after_its_question_was_reworded(question: tuple[str, list[str]]) -> None:
    assert replayed(asking(question), journal()) == ([], [], None)
    assert replayed(asking(question), journal(ANSWER)) == ([], [], ("succeeded", b'["refund"]'))


def test_removing_the_chosen_option_raises_non_determinism_if_the_run_already_used_the_answer() -> None:
    acted = {"what": "call", "path": "pay.0", "name": "pay", "after": 1}
    later = [{**ANSWER, "of": "pay.0"}, {**acted, "path": "pay.1", "after": 2}]
    with pytest.raises(NonDeterminism, match="no longer one of the options"):
        replayed(asking((ORIGINAL[0], ["replace", "refuse"])), journal(ANSWER, acted, *later))


def test_inserting_a_question_before_an_answered_question_raises_non_determinism() -> None:
    with pytest.raises(NonDeterminism, match="after a different question"):
        replayed(asking(("Refund all orders?", ORIGINAL[1]), ORIGINAL), journal(ANSWER))


@pytest.mark.parametrize("answers", [[], [ANSWER]])
def test_another_question_for_another_recipient_cannot_take_the_answer(answers: list[dict[str, Any]]) -> None:
    other = ("Is order 7 free of fraud?", ORIGINAL[1])
    with pytest.raises(NonDeterminism, match=r"run\.patched"):
        replayed(asking(other, to="compliance"), journal(*answers))
    for workflow in (asking(other, to="finance"), asking(ORIGINAL, to="compliance")):
        assert replayed(workflow, journal(*answers))[2] == (("succeeded", b'["refund"]') if answers else None)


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
        assert "'refund'" in question.problem
        await mesh.inbox.answer(question, "replace")
        assert await run.result(10) == ["replace"]
