"""Tool approvals in all LLM adapters."""

from dataclasses import astuple

import pytest

from tests.integrations.both_ways import approve, both_ways, effects

pytestmark = pytest.mark.full


@pytest.mark.every_case
@pytest.mark.parametrize("decision", ["approve", "deny", "decline", "ignore"])
async def test_decision_reaches_the_workflow_and_its_note_reaches_the_model(mesh, framework, decision):
    def choose(ctx: framework.Context, customer: str) -> None:
        framework.state(ctx).customer = customer

    def refund(ctx: framework.Context) -> None:
        effects.append(f"{framework.state(ctx).customer}, approved by {framework.state(ctx).notes[0][1]}")

    async def on_decision(ctx, call, approval):
        framework.state(ctx).notes.append(astuple(approval))

    async def respond(inbox, question):
        assert question.text == "Refund bo?"
        if decision == "decline":
            await inbox.decline(question.id, by="finance", note="offer 5 EUR")
        elif decision != "ignore":
            answer = "approve" if decision == "approve" else framework.denial
            await inbox.answer(question.id, answer, by="finance", note="offer 5 EUR")

    flow = framework.flow(
        [[("choose", {"customer": "bo"})], [("refund", {})], [("choose", {"customer": "cy"})]],
        [framework.tool(choose), framework.tool(refund, approval=True)],
        question=lambda ctx, call: f"Refund {framework.state(ctx).customer}?",
        on_decision=on_decision,
        timeout=0.01 if decision == "ignore" else None,
    )
    result = await both_ways(mesh, flow, respond=respond)
    assert effects == (["bo, approved by finance"] if decision == "approve" else [])
    answered = [decision == "approve", "finance", "offer 5 EUR", False]
    assert result["state"]["notes"] == [[False, "", "", True] if decision == "ignore" else answered]
    # The model answers with the tool results that it has received.
    assert result["output"].count("not approved in time" if decision == "ignore" else "offer 5 EUR") == 1
    assert ("offer 5 EUR" in str(result["messages"][:-1])) == (decision in framework.notes_in_history)


async def test_declining_one_call_keeps_the_other_open_and_a_long_question_is_cut(mesh, framework):
    def refund(order: int) -> None:
        effects.append(order)

    async def respond(inbox, question):
        assert question.text.endswith("more characters are not shown)")
        # Concurrent tools may ask in either order.
        await (inbox.decline(question.id) if "1" in question.text[:20] else approve(inbox, question))

    def long_question(_, call):
        return f"{getattr(call, 'args', None) or call.arguments}" + "é\x01" * 20_000

    calls = [("refund", {"order": 1}), ("refund", {"order": 2})]
    flow = framework.flow([calls], [framework.tool(refund, approval=True)], question=long_question)
    await both_ways(mesh, flow, respond=respond)
    assert effects == [2]
