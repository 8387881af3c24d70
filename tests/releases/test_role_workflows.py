"""Release 0.6 ended a role's task or its run without telling the other. The audit repairs what it has left."""

import asyncio
import subprocess

import pytest

from streammesh import Agent, Ballot, Run
from streammesh.testing import working
from streammesh.voting.motion import Motion
from tests.releases.release_code import release_python, unpack_release
from tests.support.eventually import eventually
from tests.support.library import reaches

pytestmark = [pytest.mark.full, pytest.mark.sharded]


@pytest.mark.costly
@pytest.mark.parametrize("ended", ["vote", "run"])
async def test_the_audit_ends_the_other_side(mesh, tmp_path, ended):
    env, agent = unpack_release("6e322737", tmp_path / "release"), Agent("person")

    @agent.votes()
    async def decide(run: Run, ballot: Ballot) -> str:
        return await run.ask(ballot.question, options=ballot.options)

    async with working(mesh, agent):
        vote = await mesh.votes.open_for_roles(Motion.make("Sign?", ["yes", "no"]), ["person"])
        (question,) = await eventually(mesh.inbox.questions)
        task = mesh.task((await mesh.run(question.run).head()).fields["answers"])

        async def waits():
            return (await task.record()).state == "delayed"

        await eventually(waits)
        words = ("vote", "cancel", vote) if ended == "vote" else ("run", "terminate", question.run, "--yes")
        env |= {"STREAMMESH_REDIS_URL": mesh.url, "STREAMMESH_NAMESPACE": mesh.namespace}
        command = release_python("-m", "streammesh", *words)
        await asyncio.to_thread(subprocess.run, command, env=env, cwd=tmp_path, check=True, timeout=60)
        await reaches(mesh.run(question.run), "cancelled")
        decision = await asyncio.wait_for(mesh.votes.decision(vote), 30)
    assert decision.outcome == ("cancelled" if ended == "vote" else "no_quorum")
