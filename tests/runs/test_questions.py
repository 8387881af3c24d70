"""Human-in-the-loop questions: the first valid answer counts, even if agents crash in the meantime."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any, Optional

import pytest
from pydantic import BaseModel, field_validator

from streammesh import Agent, Mesh, Question, Run, RunHandle
from streammesh.errors import ConfigError, InvalidPayload, QuestionClosed, QuestionNotFound, RunCancelled, RunFailed
from streammesh.inspection.runs.run_explain import RunExplainer
from tests.support.eventually import eventually
from tests.support.library import library, reaches
from tests.support.serving import Serve

pytestmark = pytest.mark.sharded


@dataclass
class Refund:
    amount: int
    # As it was written before Python 3.10.
    reason: Optional[str] = "none"  # noqa: UP045


class Contact(BaseModel):
    name: str

    @field_validator("name")
    @classmethod
    def known(cls, name: str) -> str:
        if name == "nobody":
            raise ValueError("this is nobody")
        return name


def till() -> Agent:
    """An agent whose workflows ask people."""
    agent = library()

    @agent.workflow("refund")
    async def refund(run: Run, order: int = 7, timeout: float | None = None) -> list[Any]:
        first = await run.call("double", n=order)
        try:
            answer = await run.ask(
                f"Refund order {order}?", options=["refund", "refuse"], to="finance", timeout=timeout
            )
        except TimeoutError:
            answer = "nobody"
        return [first, answer, await run.call("double", n=1)]

    return agent


async def asked(mesh: Mesh, run: str, path: str = "ask.0") -> Question:
    """The question, as soon as it is open and its run is parked."""

    async def there() -> Question | None:
        return next((one for one in await mesh.inbox.questions() if (one.run, one.path) == (run, path)), None)

    found = await eventually(there, what=f"{run} asks {path}")
    assert found
    await reaches(mesh.run(run), "parked")
    return found


async def test_run_continues_when_its_question_is_answered(mesh: Mesh, serve: Serve) -> None:
    await serve(till())
    run = await mesh.start("refund", id="r7")
    question = await asked(mesh, "r7")
    assert (question.id, question.text, question.to) == ("r7/ask.0", "Refund order 7?", "finance")
    assert (question.options, question.schema, question.deadline) == (("refund", "refuse"), None, None)
    assert await mesh.inbox.question(question.id) == question
    cause = await RunExplainer(mesh.store, mesh.keys).explain("r7")
    assert cause.word == "ask"
    assert cause.text.startswith("waits for an answer from finance (for ")
    assert ": Refund order 7? (" in cause.text
    await mesh.inbox.answer(question.id, "refuse", by="jane", note="used")
    assert await run.result(10) == [14, "refuse", 2]
    (record,) = [one for one in await run.history() if one.get("of") == "ask.0"]
    assert (record["by"], record["via"], record["note"]) == ("jane", "code", "used")
    assert await mesh.inbox.questions() == []


async def test_second_concurrent_answer_raises_question_closed(mesh: Mesh, serve: Serve) -> None:
    await serve(till())
    run = await mesh.start("refund", id="r7")
    id = (await asked(mesh, "r7")).id
    people = {"jane": "refund", "bob": "refuse"}
    said = await asyncio.gather(
        *(mesh.inbox.answer(id, answer, by=who) for who, answer in people.items()), return_exceptions=True
    )
    (second,) = [one for one in said if one is not None]
    assert isinstance(second, QuestionClosed)
    first = next(who for who, one in zip(people, said, strict=True) if one is None)
    assert second.by == first
    assert f"{first} has already answered question {id}" in str(second)
    assert (await run.result(10))[1] == people[first]
    # Much later it is still known.
    with pytest.raises(QuestionClosed, match=f"^{first} has already answered"):
        await mesh.inbox.answer(id, "refund", by="eve")


async def test_questions_can_be_filtered_by_recipient(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("many")
    async def many(run: Run) -> Any:
        async with asyncio.timeout(86_400):
            return await asyncio.gather(run.ask("One?", to="finance"), run.ask("Two?", to="sales"), run.ask("Three?"))

    await serve(agent)
    runs = [await mesh.start("many", id=f"m{n}") for n in range(3)]
    for run in runs:
        await reaches(run, "parked")
    assert len(await mesh.inbox.questions()) == 9
    assert {one.id for one in await mesh.inbox.questions("sales")} == {f"m{n}/1:ask.0" for n in range(3)}
    assert len(await mesh.inbox.questions("sales", limit=2)) == 2
    for one in await mesh.inbox.questions():
        await mesh.inbox.answer(one.id, [one.text])
    assert await runs[0].result(10) == [["One?"], ["Two?"], ["Three?"]]


async def test_answer_is_validated_against_the_question_schema_and_deserialized(mesh: Mesh, serve: Serve) -> None:
    agent, got = library(), list[Any]()

    @agent.workflow("typed")
    async def typed(run: Run) -> str:
        got[:] = [await run.ask("How much?", schema=Refund), await run.ask("Who?", schema=Contact)]
        return "done"

    await serve(agent)
    run = await mesh.start("typed", id="t")
    question = await asked(mesh, "t")
    assert question.schema is not None
    assert question.schema["required"] == ["amount"]
    for answer, why in [
        ({}, "the field 'amount' is missing; the fields are amount, reason \\(optional\\)"),
        ({"amount": "5"}, "amount: expected an integer, got a string"),
        ({"amount": 5, "why": 1}, "there is no field 'why'"),
        ("5", "expected an object, got a string"),
    ]:
        with pytest.raises(InvalidPayload, match=why.replace("?", r"\?")):
            await mesh.inbox.answer(question.id, answer)
    await mesh.inbox.answer(question.id, {"amount": 5})
    # Only the model itself knows that this is wrong: the run goes on asking, and says why.
    await mesh.inbox.answer((await asked(mesh, "t", "ask.1")).id, {"name": "nobody"})
    again = await asked(mesh, "t", "ask.2")
    assert (again.text, "this is nobody" in again.problem) == ("Who?", True)
    await mesh.inbox.answer(again.id, {"name": "Ada"})
    assert await run.result(10) == "done"
    assert got == [Refund(5), Contact(name="Ada")]


async def test_unanswered_question_times_out_and_closes(mesh: Mesh, serve: Serve) -> None:
    await serve(till())
    run = await mesh.start("refund", id="late", timeout=0.3)
    assert await run.result(10) == [14, "nobody", 2]
    with pytest.raises(QuestionClosed, match=r"question late/ask\.0 has timed out"):
        await mesh.inbox.answer("late/ask.0", "refund")


async def test_invalid_answer_or_unknown_question_raises_with_the_cause(mesh: Mesh, serve: Serve) -> None:
    for id in ("nowhere/ask.0", "nothing"):
        with pytest.raises(QuestionNotFound, match="see streammesh inbox ls"):
            await mesh.inbox.answer(id, "refund")
    await serve(till())
    run = await mesh.start("refund", id="r7")
    id = (await asked(mesh, "r7")).id
    with pytest.raises(InvalidPayload, match="expected one of refund, refuse"):
        await mesh.inbox.answer(id, "perhaps")
    with pytest.raises(QuestionNotFound, match=r"there is no question r7/ask\.5"):
        await mesh.inbox.question("r7/ask.5")
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result(10)
    with pytest.raises(QuestionClosed, match=r"run r7 no longer asks r7/ask\.0"):
        await mesh.inbox.answer(id, "refund")


async def test_an_operator_may_skip_a_question(mesh: Mesh, serve: Serve) -> None:
    await serve(till())
    run = await mesh.start("refund", id="r7")
    await asked(mesh, "r7")
    assert await run.skip("ask.0", "refund", by="ada") == "ok"
    assert await run.result(10) == [14, "refund", 2]
    with pytest.raises(QuestionClosed, match=r"^ada has already answered"):
        await mesh.inbox.answer("r7/ask.0", "refund")


async def test_fork_after_a_question_keeps_the_answer_and_fork_before_it_asks_again(mesh: Mesh, serve: Serve) -> None:
    await serve(till())
    run = await mesh.start("refund", id="r7")
    await asked(mesh, "r7")
    # While the question is open, a fork that keeps its step asks as well, in its own name.
    waiting: RunHandle[Any] = await run.fork("ask.0", "waiting")
    await mesh.inbox.answer((await asked(mesh, "waiting")).id, "refuse")
    assert (await waiting.result(10))[1] == "refuse"
    await mesh.inbox.answer("r7/ask.0", "refund", by="jane")
    assert (await run.result(10))[1] == "refund"
    before, after = await run.fork("double.0", "before"), await run.fork("double.1", "after")
    assert await after.result(10) == [14, "refund", 2]
    await mesh.inbox.answer((await asked(mesh, "before")).id, "refuse")
    assert await before.result(10) == [14, "refuse", 2]


async def test_fork_gets_its_own_copy_of_an_open_question(mesh: Mesh, serve: Serve) -> None:
    agent = library()

    @agent.workflow("both")
    async def both(run: Run) -> list[Any]:
        return list(await asyncio.gather(run.ask("Yes?", timeout=3600), run.signal("go"), run.ask("No?")))

    await serve(agent)
    run = await mesh.start("both", id="one")
    await asked(mesh, "one", "2:ask.0")
    fork = await run.fork("2:ask.0", "two")
    taken = await asked(mesh, "two", "0:ask.0")
    assert taken.deadline is not None
    for id in ("one", "two"):
        await mesh.inbox.answer(f"{id}/0:ask.0", id)
        await mesh.inbox.answer((await asked(mesh, id, "2:ask.0")).id, id)
        await mesh.run(id).signal("go", 1)
    assert [await run.result(10), await fork.result(10)] == [["one", 1, "one"], ["two", 1, "two"]]


async def test_late_answer_is_not_applied_to_a_question_asked_after_continue_as_new_or_a_restart(
    mesh: Mesh, serve: Serve
) -> None:
    agent = library()

    @agent.workflow("daily")
    async def daily(run: Run, day: int = 0) -> Any:
        answer = await run.ask("Go on?", options=["yes", "no"])
        if answer == "yes":
            run.continue_as_new(day=day + 1)
        return day

    await serve(agent)
    run = await mesh.start("daily", id="d")
    first = await asked(mesh, "d")
    await mesh.inbox.answer(first.id, "yes", by="jane")
    second = await asked(mesh, "d", "ask-1.0")
    with pytest.raises(QuestionClosed, match=r"^jane has already answered question d/ask\.0"):
        await mesh.inbox.answer(first.id, "no", by="bob")
    await mesh.inbox.answer(second.id, "no")
    assert await run.result(30) == 1
    # Nor that of another run which has the same id.
    run = await mesh.start("daily", id="d", on_conflict="again")
    third = await asked(mesh, "d", "ask-2.0")
    with pytest.raises(QuestionNotFound):
        await mesh.inbox.answer(first.id, "no")
    await mesh.inbox.answer(third.id, "no")
    assert await run.result(30) == 0


@pytest.mark.parametrize(
    ("asking", "error", "why"),
    [
        ({"question": " "}, InvalidPayload, "expected a non-empty string"),
        ({"question": "A?", "options": "yes"}, InvalidPayload, "expected a list"),
        ({"question": "A?", "options": []}, InvalidPayload, "one or more non-empty strings"),
        ({"question": "A?", "options": ["a", "a"]}, InvalidPayload, "without duplicates"),
        ({"question": "A?", "options": ["a"], "schema": bool}, ConfigError, "not both"),
        ({"question": "A?", "schema": bytes}, ConfigError, "bytes cannot be deserialized"),
        ({"question": "A?", "to": 5}, InvalidPayload, "to must be a string, got 5"),
        ({"question": "A?", "timeout": "soon"}, InvalidPayload, "timeout='soon'"),
        ({"question": "A" * 20_000}, InvalidPayload.__base__, "the limit is 16384"),
    ],
)
async def test_invalid_question_fails_the_run_immediately(
    mesh: Mesh, serve: Serve, asking: dict[str, Any], error: type[Exception], why: str
) -> None:
    agent, raised = library(), list[BaseException]()

    @agent.workflow("bad")
    async def bad(run: Run) -> None:
        try:
            await run.ask(**asking)
        except Exception as error:
            raised.append(error)
            raise

    await serve(agent)
    with pytest.raises(RunFailed, match=why):
        await (await mesh.start("bad")).result(10)
    assert isinstance(raised[0], error)
