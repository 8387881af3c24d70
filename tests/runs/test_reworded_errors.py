"""Reworded errors keep their released text inside workflows, and have their current text everywhere else."""

from __future__ import annotations

import ast
import asyncio
from pathlib import Path
from string import Formatter
from typing import Any

import pydantic
import pytest

import streammesh
from streammesh import Agent, Mesh, Run
from streammesh.errors import InvalidName, InvalidPayload, NonDeterminism, RunFailed, UpdateFailed
from streammesh.runs.engine import journal_records, recorded_errors
from streammesh.runs.engine.commands import Commands
from streammesh.runs.replay import Replay, read, replay
from streammesh.testing import run_until_idle, working
from streammesh.wire import rewording
from streammesh.wire.keys import Keys
from streammesh.wire.released_error_texts import RELEASED_TEXTS
from tests.runs.released_errors import workflows

JOURNALS = Path(workflows.__file__).parent
CATCHING_WORKFLOWS = ("caught", "caught-more", "caught-rare", "caught-payloads")
NOT_PROVOKED = {
    # Only an invalid update causes these errors in a workflow, and they go to the update's caller.
    "invalid-field",
    "invalid-fields",
    # These errors end the run.
    "continue-elsewhere",
    "self-cancelled",
    # These errors need a second run, an open sync client or several agents.
    "run-outside",
    "sync-on-loop",
    "solve-vote",
    # This error needs a damaged journal, and has a separate test.
    "result-encoding",
    # This is a hint after the text of another error, and has a separate test.
    "json-binary-field",
}


def replay_released(workflow: str) -> Replay:
    journal = read(JOURNALS / f"{workflow}.jsonl")
    return replay(workflows.agent.workflows[workflow], journal, id=workflow, keys=Keys("mesh", workflows.SHARDS))


@pytest.mark.parametrize("workflow", CATCHING_WORKFLOWS)
def test_unfinished_run_that_passed_old_error_messages_to_steps_still_replays(workflow: str) -> None:
    result = replay_released(workflow)
    assert (result.ended, result.asks) == ("", ())


def test_old_journal_fails_to_replay_if_workflows_see_the_reworded_error_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rewording, "_in_workflow", lambda: False)
    with pytest.raises(NonDeterminism, match="report"):
        replay_released("caught")


async def test_new_run_that_catches_reworded_errors_journals_the_same_steps_as_the_previous_release(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Old agents can therefore continue the run. The run also has to use the whole table of released texts."""
    used = set()

    class Tracked(dict[str, str]):
        def __getitem__(self, id: str) -> str:
            used.add(id)
            return super().__getitem__(id)

    def commands(journal: list[dict[str, Any]]) -> list[tuple[Any, ...]]:
        return [(record["what"], record.get("path"), record.get("digest")) for record in journal]

    def as_released(self, id, mark=Commands.mark, **options):
        """Waiting for agents and voting on one option are new behavior, and not a matter of wording."""
        return not id.startswith((journal_records.AGENT_LOOKUP, "one option")) and mark(self, id, **options)

    monkeypatch.setattr(Commands, "mark", as_released)
    monkeypatch.setattr(rewording, "RELEASED_TEXTS", Tracked(RELEASED_TEXTS))
    for workflow in CATCHING_WORKFLOWS:
        assert commands(await workflows.journal_of(workflow)) == commands(read(JOURNALS / f"{workflow}.jsonl"))
    assert RELEASED_TEXTS.keys() - used == NOT_PROVOKED


def test_run_that_failed_with_an_old_error_message_replays_with_the_same_outcome() -> None:
    result = replay_released("uncaught")
    assert (result.ended, result.remark) == ("failed", "")


def test_workflow_code_sees_the_old_error_message_for_a_step_result_with_invalid_utf8(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    record = journal_records.read_record('{"what":"step","path":"load.0","result":"\udcff"}')
    assert "not valid UTF-8" in record["error"]
    monkeypatch.setattr(rewording, "_in_workflow", lambda: True)
    assert str(recorded_errors.error_of_step(record)) == RELEASED_TEXTS["result-encoding"]


async def test_failed_run_reports_the_new_error_wording_to_the_client(mesh: Mesh) -> None:
    async with working(mesh, workflows.agent):
        run = await mesh.start("uncaught")
        with pytest.raises(RunFailed, match="unsupported return annotation: socket cannot be deserialized from JSON"):
            await run.result(timeout=30)


async def test_rejected_update_reports_the_new_error_wording_to_the_client(mesh: Mesh) -> None:
    agent = Agent("carts")

    @agent.workflow("cart")
    async def cart(run: Run) -> None:
        @run.update("add")
        def add(sku: str) -> None: ...

        await run.signal("checkout")

    async with working(mesh, agent):
        run = await mesh.start("cart")
        with pytest.raises(UpdateFailed, match="the update is missing sku"):
            await run.update("add", timeout=30)


async def test_invalid_key_error_in_a_client_has_the_new_wording_and_shows_its_hint_once(mesh: Mesh) -> None:
    with pytest.raises(InvalidName, match=r"^invalid key='Acme Corp': expected") as raised:
        await mesh.enqueue("bill", key="Acme Corp")
    assert str(raised.value).count("in a dict") == 1


def test_every_error_message_call_supplies_the_placeholders_of_both_the_old_and_the_new_wording() -> None:
    calls = [
        node
        for path in Path(streammesh.__file__).parent.rglob("*.py")
        if "error_message(" in (source := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "error_message"
    ]
    assert sorted(call.args[0].value for call in calls) == sorted(RELEASED_TEXTS)
    for call in calls:
        id, template = (argument.value for argument in call.args)
        fields = {field for text in (template, RELEASED_TEXTS[id]) for _, field, _, _ in Formatter().parse(text)}
        assert fields - {None} == {keyword.arg for keyword in call.keywords}, id


async def test_binary_field_error_names_the_fix_but_keeps_its_released_text_in_a_workflow(mesh: Mesh) -> None:
    class Upload(pydantic.BaseModel):
        data: bytes

    agent, upload = Agent("uploads"), Upload(data=b"\x89")

    @agent.workflow("store")
    async def store(run: Run) -> str:
        return str(*await asyncio.gather(run.call("store", upload=upload), return_exceptions=True))

    with pytest.raises(InvalidPayload, match="ser_json_bytes='base64'"):
        await mesh.enqueue("store", upload=upload)
    handle = await mesh.start("store")
    await run_until_idle(mesh, agent)
    assert (await handle.result()).endswith("invalid utf-8")
