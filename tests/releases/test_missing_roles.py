"""Release 0.7 needed fewer ballots and answers. Each vote keeps the rule that it opened with."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager

import pytest

from streammesh import Agent, Ballot, Mesh, Message, Run
from streammesh.errors import TooFewAnswers
from streammesh.testing import run_until_idle, working
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually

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
async def on_0_7(mesh, tmp_path):
    env = unpack_release("c2b8cee7", tmp_path / "release")
    with subprocess.Popen(release_python(__file__, mesh.url, mesh.namespace), env=env) as old:
        try:
            yield
        finally:
            old.kill()
    for dead in await mesh.agents():
        await mesh.registry.evict(dead.id)


async def have_votes(mesh, count):
    return len(await mesh.votes.listed()) == count


@pytest.mark.costly
async def test_what_0_7_has_opened_keeps_its_rule_and_its_error_text(mesh, tmp_path):
    voted = await mesh.start("vote")
    collections = [await mesh.start("collect", answers=answers) for answers in (SPLIT, {})]
    async with on_0_7(mesh, tmp_path):
        await eventually(lambda: have_votes(mesh, 3), 60)
    for run in collections:
        await run.signal("go")
    await run_until_idle(mesh, desk, experts(), timeout=60)
    assert await voted.result(0) == "pay"
    assert await collections[0].result(0) == "got 3"
    assert ": 0 of at least 1 answers came" in await collections[1].result(0)


async def main(url: str, namespace: str) -> None:
    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, desk):
        await asyncio.Event().wait()


if __name__ == "__main__":
    # A digest covers the function's module, which must not be __main__.
    from tests.releases import test_missing_roles

    asyncio.run(test_missing_roles.main(*sys.argv[1:]))
