"""An unused outcome belongs only to its own call. tests/contract/test_edits.py has the table for all kinds of call."""

import asyncio
import json
import random
import uuid
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
from pydantic import BaseModel, Field

from streammesh import Agent, Run
from streammesh.errors import NonDeterminism, StepFailed
from streammesh.runs.replay import replay
from streammesh.testing import assert_replays, run_until_idle, working
from tests.cli.conftest import Cli
from tests.runs.shapes import Shape
from tests.runs.world import World
from tests.support.eventually import eventually
from tests.support.seeds import SEED

DAY = 86_400


class Office(World):
    """Each answer is the text of its question."""

    def _opens(self, record):
        super()._opens(record)
        if record["what"] == "ask":
            self.open[record["path"]][1]["result"] = record["name"]


def program(items):
    async def workflow(run: Run):
        for item in items:
            if isinstance(item, str):
                await run.call("act", v=[item, await run.ask(item)])
            else:
                start = run.now()
                await run.sleep(item)
                await run.call("act", v=[item, (run.now() - start).total_seconds()])

    return Shape("office", workflow)


def test_no_series_of_releases_acts_on_the_outcome_of_another_call():
    repeats = 0
    for case in range(300):
        chance, journal = random.Random(f"{SEED} {case}"), []
        for _ in range(4):
            items = chance.choices(["a", "b", "c"] if case % 2 else [10, 20, 30], k=2)
            world = Office(program(items), case, crash=0.3)
            with suppress(NonDeterminism):
                (world.continued(journal) if journal else world).run()
            for wanted, got in (record["payload"]["v"] for record in world.journal if record["what"] == "call"):
                assert got == wanted if isinstance(wanted, str) else got >= wanted, (case, world.journal)
            # A commit is atomic, so the next release takes over before or after a notification.
            told = [at for at, record in enumerate(world.journal) if "of" in record and at >= len(journal)]
            journal = world.journal[: told[0] + chance.randrange(2)] if told else journal
        repeats += any("again" in record.get("path", "") or "/rest" in record.get("path", "") for record in journal)
    assert repeats > 50


def release(workflow):
    agent = Agent("desk")
    agent.workflow("case")(workflow)
    return agent


def asking(text="Refund?", **options):
    async def case(run: Run):
        return await run.ask(text() if callable(text) else text, **{"name": "refund", "data": 50} | options)

    return release(case)


async def answer(mesh, agent):
    """Answer the open question, and return the next ones."""
    await mesh.inbox.answer("case", "yes")
    await run_until_idle(mesh, agent, timers=False)
    return await mesh.inbox.questions()


@pytest.mark.leaves_work
@pytest.mark.every_case
@pytest.mark.parametrize(
    "change", [{}, {"data": 5000}, {"to": "legal"}, {"options": ["yes"]}, {"name": "pay"}], ids=str
)
async def test_a_named_question_keeps_its_answer_only_if_nothing_but_its_text_changes(mesh, change):
    await mesh.start("case", id="case")
    await run_until_idle(mesh, asking(), timers=False)
    again = await answer(mesh, asking("Pay it back?", **change))
    assert [question.text for question in again] == (["Pay it back?"] if change else [])


@pytest.mark.leaves_work
async def test_a_question_that_differs_in_every_replay_is_repeated_once(mesh):
    agent, run = asking(lambda: str(uuid.uuid4()), name=""), await mesh.start("case", id="case")
    await run_until_idle(mesh, agent, timers=False)
    assert len(await answer(mesh, agent)) == 1
    assert await answer(mesh, agent) == []
    assert "has not used its outcome yet" in (await run.head()).fields["error"]


class Claim(BaseModel):
    eur: int
    id: uuid.UUID = Field(default_factory=uuid.uuid4)


async def test_generated_fields_in_the_data_of_a_question_are_no_edit(mesh):
    async def case(run: Run):
        return await run.ask("Pay?", data=Claim(eur=5))

    await mesh.start("case", id="case")
    await run_until_idle(mesh, release(case), timers=False)
    assert await answer(mesh, release(case)) == []


@pytest.mark.leaves_work
async def test_a_shared_name_does_not_hide_moved_questions(mesh):
    def confirming(*texts):
        async def case(run: Run):
            return [await run.ask(text, name="confirm") for text in texts]

        return release(case)

    run = await mesh.start("case", id="case")
    await run_until_idle(mesh, confirming("Address?", "Gift?", "Refund?"), timers=False)
    await answer(mesh, confirming("Address?", "Gift?", "Refund?"))
    with pytest.raises(pytest.fail.Exception, match="moved"):
        assert_replays(confirming("Gift?", "Address?", "Refund?"), await run.history())
    assert [question.text for question in await answer(mesh, confirming("Address?", "Refund?"))] == ["Refund?"]
    shown = await asyncio.to_thread(Cli(mesh.url, mesh.namespace), "run", "show", "case")
    assert "discard outcome of ask.1" in shown.out


@pytest.mark.leaves_work
async def test_a_retry_asks_again_if_the_data_has_changed(mesh):
    async def price():
        return prices.pop()

    async def case(run: Run):
        try:
            await run.ask("Refund?", data=await run.step(price))
        except StepFailed:
            await run.ask("Refund?", data=50)
            raise

    prices, run = [], await mesh.start("case", id="case")
    await run_until_idle(mesh, release(case), timers=False)
    await answer(mesh, release(case))
    prices.append(5000)
    await run.retry()
    await run_until_idle(mesh, release(case), timers=False)
    assert [question.data for question in await mesh.inbox.questions()] == [5000]


async def until(run, seconds):
    await run.sleep_until(run.now() + timedelta(seconds=seconds))


WAITS = {
    "sleep": Run.sleep,
    "date": until,
    "question": lambda run, seconds: run.ask("Still there?", timeout=seconds),
    "wait_for": lambda run, seconds: asyncio.wait_for(run.signal("paid"), seconds),
}


def waiting(how, days):
    async def case(run: Run):
        start = run.now()
        with suppress(TimeoutError):
            await WAITS[how](run, days * DAY)
        return round((run.now() - start) / timedelta(days=1))

    return release(case)


@pytest.mark.every_case
@pytest.mark.parametrize("how", WAITS)
async def test_a_longer_wait_applies_to_a_waiting_run(mesh, mesh_clock, how):
    run = await mesh.start("case")
    await run_until_idle(mesh, waiting(how, 3), timers=False)
    async with working(mesh, waiting(how, 7)):
        await mesh_clock.advance(days=4)
        assert (await run.head()).state == "parked"
    # A date is extended only once, because it may come from the wall clock.
    async with working(mesh, agent := waiting(how, days := 7 if how == "date" else 9), replay_every_step=True):
        await mesh_clock.advance(days=6)
        assert await run.result(30) == days
    assert_replays(agent, await run.history())


async def test_the_rest_of_a_wait_passes_while_the_run_is_paused(mesh, mesh_clock):
    run = await mesh.start("case")
    await run_until_idle(mesh, waiting("sleep", 3), timers=False)
    await run.pause()
    async with working(mesh, waiting("sleep", 7)):
        await mesh_clock.advance(days=10)
        await run.resume()
        assert await run.result(30) == 10


async def test_a_date_from_the_wall_clock_is_extended_once(mesh, mesh_clock):
    async def case(run: Run):
        await run.sleep_until(now + timedelta(days=1))

    run, agent = await mesh.start("case"), release(case)
    for _ in range(3):
        now = await mesh_clock.now()
        await run_until_idle(mesh, agent, timers=False)
        await mesh_clock.jump(days=1, seconds=5)
    await run.result(0)


def chat(prompt, *, repeatable):
    async def case(run: Run):
        with run.section("chat"):
            await run.library_step("model", partial(asyncio.sleep, 0), retry_key=prompt, repeatable=repeatable)
            await run.library_step("tool", partial(asyncio.sleep, 0), retry_key=prompt)

    return release(case)


async def test_the_steps_of_a_conversation_follow_a_request_that_the_run_has_used(mesh):
    def asks(length, *, repeatable):
        return replay(chat("new", repeatable=repeatable).workflows["case"], journal[:length], id=run.id).asks

    run = await mesh.start("case")
    await run_until_idle(mesh, chat("old", repeatable=False))
    journal = await run.history()
    assert asks(3, repeatable=False) == asks(3, repeatable=True) == ()
    assert asks(2, repeatable=True) == ("patched/again chat:model.0", "chat:model.1")
    with pytest.raises(NonDeterminism, match="has not used its outcome yet"):
        asks(2, repeatable=False)


@pytest.mark.leaves_work
@pytest.mark.parametrize("recorded", [["sales"], None])
async def test_a_vote_among_other_voters_does_not_take_the_ballots(mesh, recorded):
    def voting(voters):
        async def case(run: Run):
            await run.vote("Sign?", ["yes", "no"], voters=voters, deadline=3600)

        return release(case)

    sales, begun = Agent("sales"), asyncio.Event()

    @sales.votes()
    async def cast(ballot):
        begun.set()
        await decided.wait()
        return "yes"

    decided = asyncio.Event()
    async with working(mesh, sales, voting(recorded)):
        run = await mesh.start("case")
        await eventually(begun.is_set)
        history = await run.history()
        decided.set()
    assert_replays(voting(recorded), history)
    with pytest.raises(pytest.fail.Exception, match="has not used its outcome yet"):
        assert_replays(voting(["legal"]), history)


def questions(first):
    async def case(run: Run):
        await run.ask(first)
        await run.signal("shipped")

    return release(case)


agent = questions("Refund it?")


@pytest.mark.leaves_work
async def test_the_release_check_counts_the_runs_of_each_tolerated_edit(mesh):
    cli, app = Cli(mesh.url, mesh.namespace), ("--app", f"{__name__}:agent", "--prefixes")
    for id in ("case", "second", "third"):
        await mesh.start("case", id=id)
    await run_until_idle(mesh, questions("Refund?"))
    await answer(mesh, questions("Refund?"))
    again, kept, verdict = (await asyncio.to_thread(cli, "run", "replay", *app, "--state", "open")).out.splitlines()
    line = f"{__file__}:{agent.workflows['case'].function.__code__.co_firstlineno + 1}"
    assert again == f"{line}: in 2 runs, the changed question is made again when its outcome arrives"
    assert kept == f"{line}: in 1 run, the changed question keeps its recorded outcome"
    assert verdict == "3 of 3 runs match the code"
    report = json.loads((await asyncio.to_thread(cli, "run", "replay", "case", *app, "--json")).out)
    assert report["edits"] == [{"where": line, "effect": "the changed question keeps its recorded outcome"}]


def ordering(cents, *, mails=False):
    async def case(run: Run):
        await run.step(str, cents)
        if mails:
            await run.step(str, "mail")
        await run.signal("shipped")

    return release(case)


@pytest.mark.leaves_work
async def test_an_exported_history_shows_other_arguments_and_a_call_before_the_last_wait(mesh, tmp_path):
    run, file = await mesh.start("case"), tmp_path / "history.jsonl"
    await run_until_idle(mesh, ordering(500))
    file.write_text((await asyncio.to_thread(Cli(mesh.url, mesh.namespace), "run", "history", run.id, "--json")).out)
    for history in (await run.history(), file):
        assert_replays(ordering(500), history)
        for edited, problem in ((ordering(900), "but the code passes"), (ordering(500, mails=True), "waited for a")):
            with pytest.raises(pytest.fail.Exception, match=problem):
                assert_replays(edited, history)
