"""After an operator has accepted changed arguments, recorded calls keep their results and nothing runs again."""

import asyncio
import re
from dataclasses import dataclass
from functools import partial

import pytest

from streammesh import Agent, Reject, Run, sync
from streammesh.errors import ConfigError, NonDeterminism
from streammesh.runs.packing.switch import turn_on
from streammesh.runs.release_check import ReleaseCheck, read_run
from streammesh.runs.replay import replay
from streammesh.testing import run_until_idle
from tests.cli.conftest import Cli
from tests.support.packed_runs import form_of, sweep_after

sharded = pytest.mark.parametrize("mesh", [4], ids=["four-shards"], indirect=True)
HINT = "--accept-changes"
made = []


@pytest.fixture(autouse=True)
def _no_calls_made():
    made.clear()


@dataclass
class Note:
    text: str


async def prompt(text: str) -> str:
    made.append(text)
    return text


async def read(note: Note) -> str:
    return note.text


CALLS = {
    "step": lambda run, text: run.step(prompt, text),
    "once": lambda run, text: run.step(prompt, text, at_most_once=True),
    "task": lambda run, text: run.call("prompt", text=text),
    "long": lambda run, text: run.call("prompt", text=text, padding="." * 300),
    "child": lambda run, text: run.child("forward", text=text),
    "redis": lambda run, text: run.redis(("APPEND", run.key(run.id), text)),
    "vote": lambda run, text: run.vote(text, ["pay", "deny"], roles=["desk"]),
}


def release(workflow, *, broken=False):
    agent = Agent("desk", gossip=False)
    agent.workflow("review")(workflow)

    @agent.capability("prompt")
    async def prompt_task(text: str, padding: str = "") -> str:
        return await prompt(text)

    @agent.capability("file")
    async def file() -> None:
        if broken:
            raise Reject("the archive is closed")

    @agent.workflow("forward")
    async def forward(run: Run, text: str) -> str:
        return await run.step(prompt, text)

    @agent.votes()
    async def first_option(ballot) -> str:
        await prompt(ballot.question)
        return ballot.options[0]

    return agent


def reviewing(text, *, broken=False):
    async def review(run: Run, kind: str = "step") -> list:
        results = [await run.step(read, Note(text))]
        for signal in ("second", "third", ""):
            result = await CALLS[kind](run, text)
            results.append(getattr(result, "winner", result))
            await (run.signal(signal) if signal else run.call("file"))
        return results

    return release(review, broken=broken)


async def error_of(run):
    head = await run.head()
    assert head.state == "stuck"
    return head.fields["error"]


async def accept(mesh, run, agent):
    await run.pause()
    await run.resume()
    await run_until_idle(mesh, agent, timers=False)
    assert HINT in await error_of(run)
    await run.resume(accept_changes=True)


@sharded
@pytest.mark.leaves_work
async def test_every_kind_of_call_keeps_its_result_through_two_releases(mesh):
    runs = [await mesh.start("review", kind=kind, id=kind) for kind in CALLS]
    await run_until_idle(mesh, reviewing("old"))
    # The second change is a rollback, so its arguments are those of the first call.
    for text, signal in (("newer", "second"), ("old", "third")):
        for run in runs:
            await run.signal(signal)
        await run_until_idle(mesh, reviewing(text))
        for run in runs:
            assert f"streammesh run resume {run.id} {HINT} -N {mesh.namespace} [" in await error_of(run)
            assert await run.resume(accept_changes=True, by="ada") == "ok"
        await run_until_idle(mesh, reviewing(text), replay_every_step=True)
    expected = {"redis": [[3], [8], [11]], "vote": ["pay"] * 3}
    for run in runs:
        assert await run.result(0) == ["old", *expected.get(run.id, ["old", "newer", "old"])]
        assert (
            not ReleaseCheck(reviewing("old").workflows, prefixes=True)
            .verdict(await read_run(mesh.journal, run.id))
            .mismatches
        )
    assert made == [text for text in ("old", "newer", "old") for _ in range(len(CALLS) - 1)]


@sharded
async def test_the_acceptance_holds_in_a_retry_and_a_fork_of_a_packed_journal(mesh):
    run = await mesh.start("review", kind="long")
    await run_until_idle(mesh, reviewing("old"))
    await accept(mesh, run, reviewing("new"))
    await run.signal("second")
    await run.signal("third")
    await run_until_idle(mesh, reviewing("new", broken=True))
    assert await run.retry() == "ok"
    await run_until_idle(mesh, reviewing("new"), replay_every_step=True)
    await turn_on(mesh.store, mesh.keys)
    await sweep_after(mesh, days=2)
    assert await form_of(mesh, run.id) == "compressed"
    fork = await run.fork("file.0")
    await run_until_idle(mesh, reviewing("new"), replay_every_step=True)
    assert await run.result(0) == await fork.result(0) == ["old", "old", "new", "new"]
    assert made == ["old", "new", "new"]


@pytest.mark.leaves_work
async def test_a_retry_does_not_repeat_an_accepted_call_that_succeeded_after_the_failure(mesh):
    def code(text, broken):
        async def review(run: Run) -> None:
            [filed] = await asyncio.gather(run.call("file"), return_exceptions=True)
            await run.call("prompt", text=text)
            await run.signal("go")
            if filed:
                raise filed

        return release(review, broken=broken)

    run = await mesh.start("review")
    await run_until_idle(mesh, code("old", True))
    await accept(mesh, run, code("new", True))
    await run.signal("go")
    await run_until_idle(mesh, code("new", True))
    await run.retry()
    await run_until_idle(mesh, code("new", False))
    assert ("streammesh run fork" in await error_of(run), made) == (True, ["old"])


def listing(*texts, options=("pay", "deny"), question="Pay?"):
    async def review(run: Run) -> None:
        await run.vote(question, options, roles=["desk"])
        for text in texts:
            await (run.call("prompt", text=text) if text != "renamed" else run.step(prompt, text))
        await run.sleep(3600)

    return release(review)


@pytest.mark.leaves_work
async def test_other_changes_stay_stuck_and_do_not_name_the_way_out(mesh):
    run = await mesh.start("review")
    await run_until_idle(mesh, listing("ada", "bob"), timers=False)
    before, calls = await run.history(), [*made]
    await accept(mesh, run, listing("eve", "joe", question="Refund?"))
    accepted = await run.history()
    others = [("bob", "ada"), ("eve", "ada", "bob"), ("ada", "eve", "bob"), ("eve",), ("eve", "renamed")]
    for agent in (*(listing(*texts) for texts in others), listing("ada", "bob", options=("deny", "pay"))):
        # Without the timer, only the arguments show that a call was added.
        for journal in (before, accepted, [record for record in accepted if record["what"] != "timer"]):
            with pytest.raises(NonDeterminism) as raised:
                replay(agent.workflows["review"], journal, id=run.id)
            assert HINT not in str(raised.value)
    assert replay(listing("eve", "joe", question="Refund?").workflows["review"], accepted, id=run.id).asks == ()
    await run_until_idle(mesh, listing("bob", "ada"), timers=False)
    assert (HINT not in await error_of(run), made) == (True, calls)


@pytest.mark.leaves_work
async def test_an_acceptance_covers_only_the_changes_that_made_the_run_stuck(mesh):
    async def outcome(*texts):
        await run.pause()
        await run.resume()
        await run_until_idle(mesh, listing(*texts), timers=False)
        return (await run.head()).state

    run = await mesh.start("review")
    await run_until_idle(mesh, listing("ada", "bob"), timers=False)
    await run.pause()
    await run.resume(accept_changes=True)
    assert await outcome("eve", "bob") == "stuck"
    await run.resume(accept_changes=True)
    releases = [("eve", "bob"), ("joe", "bob"), ("eve", "joe"), ("ada", "bob"), ("eve", "bob")]
    assert [await outcome(*texts) for texts in releases] == ["parked", "stuck", "stuck", "parked", "parked"]


@pytest.mark.leaves_work
async def test_the_error_describes_every_line_that_an_acceptance_covers(mesh):
    def code(text):
        async def review(run: Run) -> None:
            for name in "aabcde":
                await run.library_step(name, partial(prompt, name), fingerprint=[name, text])
            await run.sleep(3600)

        return release(review)

    run = await mesh.start("review")
    await run_until_idle(mesh, code("old"), timers=False)
    await run.pause()
    await run.resume()
    errors = []
    for _ in range(2):
        await run_until_idle(mesh, code("new"), timers=False)
        errors.append(await error_of(run))
        await run.resume(accept_changes=True)
    assert [re.findall(r"at path '(\w)", error) for error in errors] == [[*"abcd"], ["e"]]
    assert errors[0].count("and 1 more of that line") == 1


@pytest.mark.leaves_work
async def test_the_changes_that_an_agent_of_0_8_reports_are_accepted_as_a_whole(mesh):
    run = await mesh.start("review")
    await run_until_idle(mesh, listing("ada"), timers=False)
    await run.pause()
    await mesh.store.command("HSET", mesh.keys.run(run.id), "changes", '{"count":1,"calls":[]}')
    await run.resume(accept_changes=True)
    await run_until_idle(mesh, listing("eve"), timers=False)
    assert (await run.head()).state == "parked"


async def test_the_command_line_and_the_sync_client_accept_changes(mesh):
    cli = Cli(mesh.url, mesh.namespace)
    first, second = [await mesh.start("review", id=id) for id in ("first", "second")]
    await run_until_idle(mesh, reviewing("old"))
    checked = await asyncio.to_thread(cli, "run", "replay", "--app", f"{__name__}:agent", "--state", "open")
    assert f"streammesh run resume ID {HINT}" in checked.out
    assert await first.resume(accept_changes=True) == "unchanged parked"
    with pytest.raises(ConfigError, match="accept_changes"):
        await first.resume(accept_changes="no")
    for run in (first, second):
        await run.signal("second")
        await run.signal("third")
    await run_until_idle(mesh, reviewing("new"))

    def accept_both():
        with sync.Mesh.connect(mesh.url, namespace=mesh.namespace) as client:
            assert client.run("first").resume(accept_changes=True) == "ok"
        assert cli("run", "resume", "--state", "stuck", "--accept-changes", "--yes", "--by", "ada").out == "second\n"
        assert "changed arguments accepted by ada" in cli("run", "history", "second").out
        assert "accept changes by ada" in cli("run", "show", "second").out

    await asyncio.to_thread(accept_both)
    await run_until_idle(mesh, reviewing("new"))
    assert await first.result(0) == await second.result(0) == ["old", "old", "new", "new"]


agent = reviewing("new")
