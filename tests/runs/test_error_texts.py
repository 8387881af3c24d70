"""Each error has one text. Open runs replay although their steps got the text of an earlier release."""

import copy
import traceback
from pathlib import Path

import pydantic
import pytest

from streammesh import Agent, Run
from streammesh.errors import InvalidName, InvalidPayload, NonDeterminism, RunFailed, UpdateFailed
from streammesh.runs.engine import commands, journal_records, recorded_errors
from streammesh.runs.engine.commands import Commands
from streammesh.runs.replay import read, replay
from streammesh.testing import run_until_idle, working
from streammesh.wire.keys import Keys
from tests.runs.released_errors import workflows

JOURNALS = Path(workflows.__file__).parent
CATCHING_WORKFLOWS = ("caught", "caught-more", "caught-rare", "caught-payloads")


def replayed(workflow, journal):
    return replay(workflows.agent.workflows[workflow], journal, id=workflow, keys=Keys("mesh", workflows.SHARDS))


@pytest.mark.parametrize("workflow", CATCHING_WORKFLOWS)
def test_each_error_of_an_open_run_excuses_its_old_text_without_help_from_earlier_errors(workflow, monkeypatch):
    def forgetting(self, *args, local=Commands.local):
        local(self, *args)
        self.loop.knows_error_text = False

    monkeypatch.setattr(Commands, "local", forgetting)
    result = replayed(workflow, read(JOURNALS / f"{workflow}.jsonl"))
    assert (result.ended, result.asks) == ("", ())


def test_the_old_texts_differ_from_those_of_this_release():
    journal = [record | {"wording": journal_records.WORDING} for record in read(JOURNALS / "caught.jsonl")]
    with pytest.raises(NonDeterminism, match="report"):
        replayed("caught", journal)


def test_a_damaged_result_counts_as_such_an_error(monkeypatch):
    noted = []
    monkeypatch.setattr(recorded_errors, "note_error_text", lambda: noted.append(True))
    record = journal_records.read_record('{"what":"step","path":"load.0","result":"\udcff"}')
    assert "not valid UTF-8" in str(recorded_errors.error_of_step(record))
    assert noted


def report(text: str) -> str:
    return text


def archive(text: str) -> str:
    return text


def desk(*, first="first", last="last", step=report, capability="Not A Name", size=0, text_of=str):
    """A workflow with a step before and after a call that may raise. The arguments stand for changes to its code."""
    agent = Agent("desk")
    agent.capability("store")(lambda text: "stored")

    @agent.workflow("caught")
    async def caught(run: Run) -> str:
        await run.step(report, first)
        # The engine catches errors when it finds that this argument is not JSON.
        await run.step(len, [object()])
        try:
            text = await run.call(capability, text="x" * size)
        except InvalidName as error:
            text = text_of(error)
        await run.step(step, last)
        return text

    return agent


async def finished(mesh, agent):
    handle = await mesh.start("caught", id="order")
    await run_until_idle(mesh, agent)
    return await handle.result(0), await handle.history()


def mismatch(journal, **changes):
    try:
        replay(desk(**changes).workflows["caught"], journal, id="order")
    except NonDeterminism:
        return True
    return False


async def test_a_workflow_and_a_client_get_the_same_text(mesh):
    with pytest.raises(InvalidName) as raised:
        await mesh.enqueue("Not A Name")
    assert (await finished(mesh, desk()))[0] == str(raised.value)


async def test_only_the_arguments_that_another_wording_recorded_after_the_error_may_differ(mesh, monkeypatch):
    _, journal = await finished(mesh, desk())
    changes = ({}, {"first": "other"}, {"step": archive}, {"last": "other"})
    assert [mismatch(journal, **change) for change in changes] == [False, True, True, True]
    unversioned = [{name: value for name, value in record.items() if name != "wording"} for record in journal]
    assert [mismatch(unversioned, **change) for change in changes] == [False, True, True, False]
    monkeypatch.setattr(commands, "WORDING", journal_records.WORDING + 1)
    assert [mismatch(journal, **change) for change in changes] == [False, True, True, False]


@pytest.mark.parametrize(
    "text_of",
    [repr, "{}".format, lambda error: error.args[0], lambda error: traceback.format_exception_only(error)[0]],
    ids=["repr", "format", "args", "traceback"],
)
async def test_each_way_to_read_the_text_counts(mesh, text_of):
    text, journal = await finished(mesh, desk(text_of=text_of))
    assert "Not A Name" in text
    assert [record["path"] for record in journal if "wording" in record] == ["report.1"]


@pytest.mark.parametrize(
    "changes", [{"capability": "store"}, {"capability": "store", "size": 2**21}, {"text_of": lambda error: "invalid"}]
)
async def test_a_run_that_reads_no_error_text_stores_nothing_more(mesh, changes):
    _, journal = await finished(mesh, desk(**changes))
    assert [record for record in journal if "wording" in record] == []


def test_the_errors_keep_their_arguments_when_they_are_copied_or_changed():
    error = copy.copy(InvalidName("first", 2))
    assert error.args == ("first", 2)
    error.args = ("second",)
    assert (str(error), repr(error)) == ("second", "InvalidName('second')")


async def test_a_failed_run_reports_the_text(mesh):
    async with working(mesh, workflows.agent):
        run = await mesh.start("uncaught")
        with pytest.raises(RunFailed, match="unsupported return annotation: socket cannot be deserialized from JSON"):
            await run.result(timeout=30)


async def test_a_rejected_update_reports_the_text(mesh):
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


async def test_an_invalid_key_shows_its_hint_once(mesh):
    with pytest.raises(InvalidName, match=r"^invalid key='Acme Corp': expected") as raised:
        await mesh.enqueue("bill", key="Acme Corp")
    assert str(raised.value).count("in a dict") == 1


async def test_a_binary_field_of_a_model_names_the_fix(mesh):
    class Upload(pydantic.BaseModel):
        data: bytes

    with pytest.raises(InvalidPayload, match="ser_json_bytes='base64'"):
        await mesh.enqueue("store", upload=Upload(data=b"\x89"))
