"""Release 0.7 needed fewer ballots and answers, and had no named veto. Each vote keeps the rule that it opened with."""

import asyncio
import json
import random
import subprocess
import sys
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from streammesh import Agent, Ballot, Mesh, Message, Run
from streammesh.errors import TooFewAnswers
from streammesh.runs.replay import replay
from streammesh.testing import run_until_idle, working
from tests.releases.release_code import PREVIOUS_RELEASE, release_python, unpack_release
from tests.support.eventually import eventually
from tests.support.seeds import SEED
from tests.voting.generated_votes import check_winner, draw, open_case, play

pytestmark = [pytest.mark.full, pytest.mark.parametrize("mesh", [4], indirect=True)]
OPTIONS, ROLES = ["pay", "deny"], ["a", "b", "c", "d", "e"]
#: Two roles fail, which could have made it 3 to 2 for "deny".
SPLIT = {"a": "pay", "b": "pay", "c": "deny"}


def experts() -> Agent:
    host = Agent("experts", gossip=False)
    for name in ROLES:
        role = Agent(name)

        @role.votes()
        async def decide(ballot: Ballot) -> str:
            return ballot.payload[ballot.voter]

        @role.on("assess")
        async def assess(message: Message, name: str = name) -> str:
            return message.payload[name]

        host.include(role)
    return host


desk = Agent("desk", gossip=False)


@desk.capability("echo")
def echo(text: str) -> str:
    return text


@desk.workflow("vote")
async def vote(run: Run) -> str | None:
    return (await run.vote("Pay?", OPTIONS, roles=ROLES, payload=SPLIT)).winner


@desk.workflow("collect")
async def collect(run: Run, answers: dict) -> str:
    try:
        text = f"got {len((await run.collect('assess', answers, roles=ROLES)).responses)}"
    except TooFewAnswers as error:
        text = await run.call(echo, text=str(error))
    await run.signal("go")
    return text


@asynccontextmanager
async def on_0_7(mesh, tmp_path, job):
    env = unpack_release(PREVIOUS_RELEASE, tmp_path / job)
    with subprocess.Popen(release_python(__file__, job, mesh.url, mesh.namespace), env=env) as old:
        try:
            yield
        finally:
            old.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)


async def have_votes(mesh, count):
    return len(await mesh.votes.listed()) == count


async def roles_are_idle(mesh):
    streams = await mesh.store.command("KEYS", f"*{mesh.namespace}*:tasks:*")
    assert streams
    return not any([await mesh.store.command("XLEN", stream) for stream in streams])


async def waits_for_signal(run):
    return (await run.head()).fields.get("waits") == '["go"]'


async def test_what_0_7_has_opened_keeps_its_rule_and_its_error_text(mesh, tmp_path):
    voted = await mesh.start("vote")
    collections = [await mesh.start("collect", answers=answers) for answers in (SPLIT, {})]
    async with on_0_7(mesh, tmp_path, "desk"):
        await eventually(lambda: have_votes(mesh, 3), 60)
    for run in collections:
        await run.signal("go")
    await run_until_idle(mesh, desk, experts(), timeout=60)
    assert await voted.result(0) == "pay"
    assert await collections[0].result(0) == "got 3"
    assert ": 0 of at least 1 answers came" in await collections[1].result(0)


async def test_a_run_finishes_after_0_7_has_shown_it_the_error_of_a_newer_collection(mesh, tmp_path):
    async with working(mesh, desk):
        run = await mesh.start("collect", answers=SPLIT)
        await eventually(lambda: have_votes(mesh, 1))
    await run_until_idle(mesh, experts(), timeout=60)
    async with on_0_7(mesh, tmp_path, "desk"):
        await eventually(lambda: waits_for_signal(run), 60)
    replay(desk.workflows["collect"], await run.history(), id=run.id, keys=mesh.keys)
    await run.signal("go")
    await run_until_idle(mesh, desk, timeout=60)
    assert " of at least 1 answers came" in await run.result(0)


async def test_roles_on_0_7_leave_no_unsafe_result(mesh, tmp_path):
    def ask(payload, **rules):
        return mesh.vote("Pay?", OPTIONS, roles=ROLES, payload=payload, **rules)

    async with on_0_7(mesh, tmp_path, "experts"), asyncio.timeout(60):
        assert (await ask(dict.fromkeys("abc", "pay"))).winner == "pay"
        assert (await ask(SPLIT)).outcome == "no_quorum"
        vetoed = await ask(dict.fromkeys("abcd", "pay") | {"e": "deny"}, veto={"e": "deny"})
        assert (vetoed.outcome, vetoed.reason) == ("no_quorum", "unreachable")
        with pytest.raises(TooFewAnswers):
            await mesh.collect("assess", SPLIT, roles=ROLES)
        # The outcome can be certain before every role has answered, and no other agent could end those tasks.
        await eventually(lambda: roles_are_idle(mesh))


async def test_0_7_declares_no_winner_that_a_missing_ballot_or_a_veto_could_change(mesh, tmp_path):
    chance = random.Random(SEED)
    cases = [draw(chance, f"v{n}") for n in range(150)]
    for case in cases:
        await open_case(mesh, case)
    command, rounds = release_python(__file__, "play", mesh.url, mesh.namespace), {c.id: c.rounds for c in cases}
    env = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
    await asyncio.to_thread(subprocess.run, command, input=json.dumps(rounds).encode(), env=env, check=True, timeout=90)
    seen = Counter([await check_winner(mesh, case) for case in cases])
    assert min(seen["safe"], seen["blocked"]) > 0


async def main(job: str, url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh:
        if job == "play":
            for id, rounds in json.load(sys.stdin).items():
                await play(mesh, id, rounds)
            return
        async with working(mesh, desk if job == "desk" else experts()):
            await asyncio.Event().wait()


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import test_missing_roles

    asyncio.run(test_missing_roles.main(*sys.argv[1:]))
